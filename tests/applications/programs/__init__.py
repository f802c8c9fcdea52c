"""The applications. In every language, their processes follow the same contract.

The environment contains ``BROKER_URLS`` (separated by spaces), ``RECORDS`` (a file), ``DEPENDENCY`` (a Unix
socket), ``APPLICATION`` and ``PROCESS``. A producer reads one ``Job`` per line of its standard input, and publishes
it once. A worker runs a job by calling the dependency, which decides how long the job takes and whether it fails.
Both append their records (see ``tests.applications.records``) to the file.
"""
