"""The steps of ``make release``. None of them publishes anything.

``__main__`` is the command. ``tagging`` has the first step and the last, and commits the ``figures``.
``packages`` builds the wheel and the sdist, with the text that ``description`` makes of the README.
``installs`` tries them in new environments, and ``platforms`` looks for the wheels that other machines need.
All of them use ``checkout``, and ``earlier`` lists the releases so far.
"""
