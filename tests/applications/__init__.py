"""Applications on real frameworks, run through everyday events. See docs/reference/applications.md."""
