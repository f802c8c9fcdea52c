"""The bystander test: one tenant attacks a node, and another one must not notice. See docs/internals/testing.md."""
