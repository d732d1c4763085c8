"""The steps of ``make release``. None of them publishes anything.

- ``__main__`` is the command-line entry point.
- ``tagging`` has the first and last steps, and checks that the commit stays the same in between.
- ``packages`` builds the wheel and the sdist, with a text that ``description`` derives from the README.
- ``installs`` tests the packages in fresh environments.
- ``platforms`` checks that the dependencies have wheels for other platforms.
- ``checkout`` has shared helpers, and ``earlier`` lists the previous releases.
"""
