"""The actions with which the console changes a cluster.

Start reading at ``action.py``. ``raftlog/console/action_routes.py`` has the HTTP endpoints for actions.

Each action is a struct that holds the user's input. Its only method, ``plan``, describes what would happen,
and returns the function that does exactly that. ``shown_plans.py`` calls this function once the user has
confirmed, if the plan still holds. In the browser, ``static/action.js`` builds the action's dialog.
"""
