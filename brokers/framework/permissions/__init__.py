"""The rule that authorizes the console's users, and the scopes of their permissions."""
