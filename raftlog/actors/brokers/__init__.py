"""Runs brokers as Ray actors.

Start reading at ``broker_processes.py``, with which the metadata actor starts, watches and stops the brokers.
``hosted_broker.py`` runs in the process of each broker.
"""
