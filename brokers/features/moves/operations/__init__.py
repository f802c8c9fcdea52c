"""Operations for queue moves and conversions to quorum queues."""
