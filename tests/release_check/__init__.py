"""``make release-check``: every check of the project, in resumable parts. See docs/internals/testing.md."""
