"""Views for browsing, publishing, exporting and replaying messages."""
