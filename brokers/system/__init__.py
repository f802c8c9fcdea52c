"""The process's surroundings: environment variables, memory, disks, the network and tracing."""
