"""What the console can change. Begin with ``action.py``; ``raftlog/console/acting.py`` serves these.

Each action is a struct of what the user has typed. Its ``plan`` says what would happen, and by which command
of the shell, and its ``run`` does that. In the browser, ``static/action.js`` makes the dialog for it.
"""
