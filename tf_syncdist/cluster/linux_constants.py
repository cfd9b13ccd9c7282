"""Linux's numbers for options that Python lacks if it was built with old system headers.

Many of conda-forge's builds were. These numbers are the same on all architectures that TensorFlow
supports; `O_PATH` differs only on Alpha, PA-RISC and SPARC.
"""

CLOCK_BOOTTIME = 7
O_PATH = 0o10000000
TCP_NOTSENT_LOWAT = 25
TCP_USER_TIMEOUT = 18
