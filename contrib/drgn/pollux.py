"""A plugin for drgn: opens a core file of a Pollux guest without a vmlinux file.

    pollux observe vm core vm.core
    DRGN_PLUGINS=pollux=contrib/drgn/pollux.py drgn --no-default-symbols -c vm.core
    >>> [task.comm.string_() for task in for_each_task()]

Symbols come from the kernel's kallsyms, types from its BTF, and its page tables are walked here. BTF has no types of
global variables: this file lists common ones; for any other, use
Object(prog, TYPE, address=prog.symbol(NAME).address).

Source: Linux, Documentation/bpf/btf.rst; the RISC-V privileged specification, 12.3 to 12.6.
"""
import functools
import struct

import drgn
from drgn import Object, Qualifiers, TypeKind
from drgn.helpers.linux.kallsyms import load_vmlinux_kallsyms

(INT, POINTER, ARRAY, STRUCT, UNION, ENUM, FORWARD, TYPEDEF, VOLATILE, CONST, RESTRICT, FUNCTION, PROTOTYPE, VARIABLE,
 SECTION, FLOAT, DECLARATION_TAG, TYPE_TAG, ENUM64) = range(1, 20)
# Words behind a type's head: once, and for each of its members.
ONCE = {INT: 1, ARRAY: 3, VARIABLE: 1, DECLARATION_TAG: 1}
EACH = {STRUCT: 3, UNION: 3, ENUM: 2, PROTOTYPE: 2, SECTION: 3, ENUM64: 3}
KINDS = {STRUCT: TypeKind.STRUCT, UNION: TypeKind.UNION, ENUM: TypeKind.ENUM, ENUM64: TypeKind.ENUM,
         TYPEDEF: TypeKind.TYPEDEF}
VARIABLES = {
    "init_task": "struct task_struct", "init_pid_ns": "struct pid_namespace", "init_net": "struct net",
    "init_mm": "struct mm_struct", "init_uts_ns": "struct uts_namespace", "modules": "struct list_head",
    "super_blocks": "struct list_head", "slab_caches": "struct list_head", "prb": "struct printk_ringbuffer *",
    "saved_command_line": "char *", "jiffies_64": "u64", "nr_cpu_ids": "unsigned int",
    "__per_cpu_offset": "unsigned long[]", "__cpu_online_mask": "struct cpumask", "__cpu_possible_mask": "struct cpumask",
}
PAGE = 4096


class Btf:
    """The kernel's types, each created on first use."""

    def __init__(self, prog):
        start = prog.symbol("__start_BTF").address
        blob = prog.read(start, prog.symbol("__stop_BTF").address - start)
        head, types_at, types_len, names_at = struct.unpack_from("<4I", blob, 4)
        self.prog, self.names = prog, blob[head + names_at:]
        self.raw, self.types, self.objects = [None], {}, {}
        words, at = struct.unpack_from(f"<{types_len // 4}I", blob, head + types_at), 0
        while at < len(words):
            name, info, size = self.name(words[at]), words[at + 1], words[at + 2]
            kind, number = info >> 24 & 31, len(self.raw)
            step = EACH.get(kind) or ONCE.get(kind, 0)
            count = info & 0xffff if kind in EACH else 1
            rows = [words[at + 3 + i * step:at + 3 + (i + 1) * step] for i in range(count)]
            at += 3 + count * step
            self.raw.append((kind, name, size, bool(info >> 31), rows))
            self.types.setdefault((KINDS.get(kind), name), number)
            if kind in (ENUM, ENUM64):
                self.objects.update((self.name(row[0]), number) for row in rows)
            elif kind in (VARIABLE, FUNCTION):
                self.objects[name] = number

    def name(self, at):
        return self.names[at:self.names.index(0, at)].decode(errors="replace") or None

    def member(self, has_bits, name, of, offset):
        bits, offset = (offset >> 24, offset & 0xffffff) if has_bits else (0, offset)
        return drgn.TypeMember(lambda: Object(self.prog, self.type(of), bit_field_size=bits or None), self.name(name), offset)

    @functools.cache
    def type(self, number):
        prog = self.prog
        if number == 0:
            return prog.void_type()
        # For kinds without a size, the field `size` holds a type ID.
        kind, name, size, flag, rows = self.raw[number]
        if kind == INT:
            encoding = rows[0][0] >> 24
            return prog.bool_type(name, size) if encoding & 4 else prog.int_type(name, size, bool(encoding & 1))
        if kind == FLOAT:
            return prog.float_type(name, size)
        if kind == POINTER:
            return prog.pointer_type(self.type(size))
        if kind == ARRAY:
            return prog.array_type(self.type(rows[0][0]), rows[0][2])
        if kind in (STRUCT, UNION):
            make = prog.struct_type if kind == STRUCT else prog.union_type
            return make(name, size, [self.member(flag, *row) for row in rows])
        if kind == FORWARD:
            return prog.union_type(name) if flag else prog.struct_type(name)
        if kind in (ENUM, ENUM64):
            values = [int.from_bytes(struct.pack(f"<{len(row) - 1}I", *row[1:]), "little", signed=flag) for row in rows]
            enumerators = [drgn.TypeEnumerator(self.name(row[0]), value) for row, value in zip(rows, values)]
            return prog.enum_type(name, prog.type(f"{'s' if flag else 'u'}{8 * size}").unaliased(), enumerators)
        if kind == TYPEDEF:
            return prog.typedef_type(name, self.type(size))
        if kind == PROTOTYPE:
            known = [drgn.TypeParameter(functools.partial(self.type, of), self.name(name)) for name, of in rows if of]
            return prog.function_type(self.type(size), known, len(known) < len(rows))
        more = {CONST: Qualifiers.CONST, VOLATILE: Qualifiers.VOLATILE}.get(kind, Qualifiers.NONE)
        return self.type(size).qualified(self.type(size).qualifiers | more)

    def find_type(self, _prog, kinds, name, _file):
        return next((self.type(self.types[kind, name]) for kind in kinds if (kind, name) in self.types), None)

    def find_object(self, prog, name, _flags, _file):
        number = self.objects.get(name)
        if number and self.raw[number][0] in (ENUM, ENUM64):
            return Object(prog, self.type(number), dict(self.type(number).enumerators)[name])
        if number or name in VARIABLES:
            return Object(prog, self.type(number) if number else VARIABLES[name], address=prog.symbol(name).address)
        return None


def map_through_page_tables(prog):
    """Stacks, modules and `struct page`s are not in any segment of the core file."""
    info = dict(line.split("=", 1) for line in prog["VMCOREINFO"].string_().decode().splitlines())
    bits, root = int(info["NUMBER(VA_BITS)"], 0), prog.read(prog.symbol("swapper_pg_dir").address, PAGE)

    def physical(address):
        table = root
        for shift in range(bits - 9, 11, -9):
            entry, = struct.unpack_from("<Q", table, (address >> shift & 511) * 8)
            to = (entry >> 10 & (1 << 44) - 1) * PAGE
            if not entry & 1:
                break
            if entry & 0b1110:
                inside = 0xffff if entry >> 63 else (1 << shift) - 1
                return to & ~inside | address & inside
            table = prog.read(to, PAGE, True)
        raise drgn.FaultError("it is not mapped", address)

    def read(address, count, _offset, _physical):
        starts = [address, *range((address // PAGE + 1) * PAGE, address + count, PAGE)]
        return b"".join(prog.read(physical(at), min(PAGE - at % PAGE, address + count - at), True) for at in starts)

    prog.add_memory_segment((1 << 64) - (1 << bits - 1), (1 << bits - 1) - 1, read)


def drgn_prog_set(prog):
    if prog.flags & drgn.ProgramFlags.IS_LINUX_KERNEL and prog.platform.arch == drgn.Architecture.RISCV64:
        prog.register_symbol_finder("pollux", load_vmlinux_kallsyms(prog), enable_index=-1)
        btf = Btf(prog)
        prog.register_type_finder("pollux", btf.find_type, enable_index=-1)
        prog.register_object_finder("pollux", btf.find_object, enable_index=-1)
        map_through_page_tables(prog)
