"""The actions with which the console changes a cluster.

Start reading at ``action.py``. ``raftlog/console/action_routes.py`` has the HTTP endpoints for actions.

Each action is a struct that holds the user's input. Its ``plan`` method describes what would happen and gives
the equivalent shell command, and its ``run`` method makes the change. In the browser, ``static/action.js``
builds the action's dialog.
"""
