"""A deterministic simulation of the archiver, with real nodes as its source and a faulty store."""
