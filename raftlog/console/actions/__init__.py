"""The actions with which the console changes a cluster.

Start reading at ``action.py``. ``raftlog/console/action_routes.py`` has the HTTP endpoints for actions.

Each action is a struct that holds the user's input. Its only method, ``plan``, describes what would happen,
and returns the function that does exactly that. ``shown_plans.py`` calls this function once the user has
confirmed, if the plan still holds. In the browser, ``static/action.js`` builds the action's dialog.

To add an action, list it in ``action_routes.ACTIONS``, and give it a row in ``tests/console/test_actions.py``
and in ``tests/console/browser/test_changing_cluster.py``.
"""
