"""Operations for browsing, publishing, exporting and replaying messages."""
