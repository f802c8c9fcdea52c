"""Message contents: table values, dead-letter headers, backup and archive formats, and search."""
