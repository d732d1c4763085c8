"""Handles the requests that reach a broker's server.

Begin with ``dispatcher.py``: it has the handler of every request, or the module that has it. ``produce.py``
and ``fetch.py`` handle records; ``reading.py`` reads what a fetch may return, also for Kafka clients, and
``truncation_check.py`` finds consumers whose records were lost. ``coordinator_requests.py`` passes requests
on to group and transaction coordinators, ``admin_requests.py`` those about topics and brokers, and
``controller_requests.py`` the controller's.
``security_requests.py`` handles those about users, ACLs and quotas, ``schedule_requests.py`` those about
repeating tasks. ``status.py`` describes brokers and their replicas. ``permissions.py`` has a table of what
users need for each request.
"""
