"""Power-loss tests: record a real node's system calls, rebuild the disk as of each call, and restart from it.

    recorded.py   the recorded process: a broker with a real store and journal, running a seeded workload
    strace.py     records it with strace
    preload.py    records it with an LD_PRELOAD library (preload.c), producing the same calls
    calls.py      the recorded calls
    disk_model.py the states that a disk can be in if power is lost during those calls
    restart.py    starts a node from such a disk, finishes all tasks, and checks the result
    run.py        combines these; __main__.py is the long run, and test_powerloss.py the short one

Writes that bypass these system calls are not recorded. The store never writes through its memory map. The only file
written that way is LMDB's reader table, which is meaningless after a restart.
"""
