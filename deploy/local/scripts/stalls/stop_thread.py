"""Stops one thread of a program under test, as a debugger would. The thread continues when this script is killed."""

import ctypes
import os
import sys

PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
WAIT_FOR_THREADS = 0x40000000


def main(thread: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    for request in (PTRACE_SEIZE, PTRACE_INTERRUPT):
        if libc.ptrace(request, thread, None, None) != 0:
            sys.exit(f"cannot trace thread {thread}: {os.strerror(ctypes.get_errno())}: run the test as root")
    os.waitpid(thread, WAIT_FOR_THREADS)
    print("attached", flush=True)
    # When the program ends, its parent hears of that only after we have collected the thread.
    os.waitpid(thread, WAIT_FOR_THREADS)


if __name__ == "__main__":
    main(int(sys.argv[1]))
