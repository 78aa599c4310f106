"""Teaches gdb about a native machine, whose process it is attached to: `pollux debug gdb` gives it this, with DIRECTORY and ROOT set."""
import os
import shutil
import struct
import tarfile

import gdb
from gdb.unwinder import Unwinder, register_unwinder

# The address range of guest programs, and the saved registers that GS points to while the library OS runs.
GUEST = range(0x10_0000, 0x5000_0000_0000)
REGISTERS = "rax rcx rdx rbx rsp rbp rsi rdi r8 r9 r10 r11 r12 r13 r14 r15".split()
PC = 32
# This many bytes identify a program, because they contain its headers and its build ID.
HEAD = 1024
ET_EXEC = 2
process = gdb.selected_inferior()


class Place:
    def __init__(self, sp, pc):
        self.sp, self.pc = sp, pc


class LibraryOs(Unwinder):
    """Shows the library OS as one frame, called by the thread that ran last."""

    def __call__(self, frame):
        pc, sp = frame.read_register("rip"), frame.read_register("rsp")
        if frame.level() > 0 or int(pc) in GUEST:
            return None
        saved = struct.unpack(f"{PC + 1}q", process.read_memory(int(frame.read_register("gs_base")), 8 * (PC + 1)))
        caller = frame.create_unwind_info(Place(gdb.Value(1).cast(sp.type), pc))
        for name, word in [*zip(REGISTERS, saved), ("rip", saved[PC])]:
            caller.add_saved_register(name, gdb.Value(word).cast(frame.read_register(name).type))
        return caller


def load_symbols():
    """Loads the symbols of each mapped program and library from the root image in the runner's memory."""
    mapped = {}
    for line in open(f"/proc/{process.pid}/maps"):
        start, rights = int(line.split("-")[0], 16), line.split()[1]
        if start in GUEST and rights.startswith("r-"):
            mapped[bytes(process.read_memory(start, HEAD))] = start
    memory = open(f"/proc/{process.pid}/mem", "rb")
    memory.seek(ROOT)
    image = tarfile.open(fileobj=memory, mode="r:")
    for member in filter(tarfile.TarInfo.isfile, image):
        head = image.extractfile(member).read(HEAD)
        if head.startswith(b"\x7fELF") and head in mapped:
            start = mapped.pop(head)
            path = os.path.join(DIRECTORY, f"{start:x}")
            with open(path, "wb") as copy:
                shutil.copyfileobj(image.extractfile(member), copy)
            gdb.execute(f"add-symbol-file '{path}' -o {0 if head[16] == ET_EXEC else start}", to_string=True)


for command in [
    "set confirm off",
    "nosharedlibrary",
    "symbol-file",
    # The runner uses these signals internally. A program's own fault is one at an unmapped address.
    "handle SIGSYS SIGSEGV SIGILL SIGVTALRM nostop noprint pass",
    "catch signal SIGSEGV",
    "condition $bpnum $_siginfo.si_code == 1",
    # Code is in shared mappings, to which a debugger cannot write, so breakpoints must be hardware breakpoints.
    "set mem inaccessible-by-default off",
    f"mem {GUEST.start} {GUEST.stop} ro",
]:
    gdb.execute(command, to_string=True)
load_symbols()
register_unwinder(None, LibraryOs("pollux"))
gdb.invalidate_cached_frames()
