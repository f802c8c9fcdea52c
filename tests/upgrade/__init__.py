"""The stored data and public names of each release, and the tests that the current code still accepts them."""
