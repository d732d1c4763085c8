"""The clients of the simulated year. Start with ``workload``, which defines what each of them must do."""
