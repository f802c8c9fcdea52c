"""Long simulations of the console with a fake cluster."""
