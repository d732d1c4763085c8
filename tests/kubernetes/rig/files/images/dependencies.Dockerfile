# What remains of the project's image without raftlog itself.
FROM raftlog
RUN pip uninstall --yes raftlog && rm -rf raftlog-src
