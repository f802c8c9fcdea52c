"""Every operation, with every token scope, in every state of a cluster. See docs/internals/testing.md."""
