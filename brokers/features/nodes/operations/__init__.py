"""Operations for nodes, replicas and leadership."""
