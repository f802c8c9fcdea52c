"""The tests, and the programs that measure and check the product."""

import os

# Otherwise a supervisor would compile the engine during a test, or use a build that it finds in the checkout.
os.environ["MQCONSOLE_BUILD"] = "interpreted"
