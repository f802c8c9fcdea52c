"""The soak test: a long run that shows whether memory, descriptors, threads and disk use level off."""
