"""The process's surroundings: environment variables, memory, disks, the clock, the network and tracing."""
