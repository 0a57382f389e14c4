"""Inserts runtime checks, called guards, into compiled Lua 5.1 functions.

Lua's debug hook counts instructions, but counting alone does not make the following instructions bounded, deterministic
and compatible with Redis:

- ``CONCAT`` is charged by length, and memory is checked first: a string can double forty times between two hook calls.
- ``LT`` and ``LE`` are charged by length once the script holds a long string.
- ``SETTABLE`` and ``GETTABLE`` are left to the runtime if the key is an object, such as a table, because its memory
  address would decide the iteration order and the table's size.
- ``SETTABLE`` of ``nil`` notifies the runtime, because ``next`` spends time skipping the empty slot.
- ``TAILCALL`` of a library function becomes a plain call, so that errors name the calling line. Redis' library is
  written in C, which keeps the caller's frame; ours is written in Lua. Other tail calls are unchanged.
- ``SETGLOBAL`` is redirected to a name that does not exist, so that it always fails.
- Arithmetic is rewritten by arithmetic.py.

A guard is a few instructions inserted before the guarded instruction. It calls a global whose name is not a valid Lua
identifier (lua/core.lua) and uses only free registers. The format is that of ``lundump.c`` of Lua 5.1.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from functools import partial
from typing import ClassVar, Final

from raftkv.rules import versioned
from raftkv.scripting.layout import Layout
from raftkv.scripting.opcodes import (
    ADD,
    CALL,
    CLOSURE,
    CONCAT,
    CONSTANT,
    DATA,
    FORPREP,
    GETGLOBAL,
    GETTABLE,
    JUMPS,
    KEEP_A,
    LE,
    LEN,
    LOADK,
    LOADNIL,
    LT,
    MOVE,
    NO_JUMP,
    POW,
    RETURN,
    SET_ONLY_A,
    SETGLOBAL,
    SETLIST,
    SETTABLE,
    TAILCALL,
    TEST,
    TooComplexError,
    abc,
    abx,
    if_set,
    jump_target,
    skip,
)
from raftkv.scripting.values import in_pieces

_HEADER: Final = b"\x1bLua\x51\x00\x01\x04\x08\x04\x08\x00"
"""Little-endian, with 4-byte ints and 8-byte pointers and numbers: every platform that lupa has wheels for."""
_INT: Final = struct.Struct("<i")
_SIZE: Final = struct.Struct("<Q")
_DOUBLE: Final = struct.Struct("<d")
_SPAN: Final = struct.Struct("<ii")

_OPCODES: Final = bytes(byte & 63 for byte in range(256))
_PLAIN_CALLS: Final = bytes(byte - TAILCALL + CALL if byte & 63 == TAILCALL else byte for byte in range(256))
"""``bytes.translate`` tables for the first byte of an instruction. ``_OPCODES`` extracts the opcode, and
``_PLAIN_CALLS`` turns a tail call into an ordinary call.
"""
_NO_DATA_WORDS: Final = 500
"""In a function with at most this many instructions, no ``SETLIST`` is followed by an operand word, so every word is an
instruction.
"""

_UNTIMED_BYTES: Final = 16 * 1024
"""A dump up to this size takes milliseconds, so compiling it reads no clock."""
_REGISTERS_MAX: Final = 250
_GUARD_REGISTERS: Final = 4
_SHORT_BYTES: Final = 64
"""A string constant up to this length is not worth charging for."""
_OTHER, _NUMBER, _SHORT_STRING = range(3)


def instrument(version: int, dump: bytes, kind: type[_Function], check_time: Callable[[], None]) -> bytes | None:
    """Insert runtime checks for cost, memory and determinism into Lua bytecode produced by ``string.dump``.

    Return the new bytecode, or None if it would exceed the limits of the Lua 5.1 format. ``check_time`` is called
    regularly, and may raise.
    """
    if not dump.startswith(_HEADER):
        raise ValueError(f"Lua's bytecode begins with {dump[: len(_HEADER)].hex()}; only {_HEADER.hex()} is supported")
    if (simple := _without_tail_calls(version, dump, kind)) is not None:
        return simple
    if len(dump) <= _UNTIMED_BYTES:
        check_time = _ignore_time
    try:
        return _HEADER + kind.parse(dump).guarded(version, check_time)
    except TooComplexError:
        return None


def _ignore_time() -> None:
    pass


def _without_tail_calls(version: int, dump: bytes, kind: type[_Function]) -> bytes | None:
    """Return the bytecode with all tail calls turned into plain calls, or None if the script needs any other rewriting.

    This is the fast path of :func:`instrument`, for a script that needs no inserted runtime checks and defines no
    function. Only tail calls of library functions may be converted. In such a script that means all of them, because
    the script has no functions of its own.
    """
    start = len(_HEADER) + 8 + _SIZE.unpack_from(dump, len(_HEADER))[0] + 16
    end = start + 4 * _INT.unpack_from(dump, start - 4)[0]
    ops = dump[start:end:4].translate(_OPCODES)
    if CLOSURE in ops or SETGLOBAL in ops or not kind.rewritten.intersection(ops) <= {GETTABLE}:
        return None
    if len(ops) > _NO_DATA_WORDS or _reads_by_variable(version, dump[start:end]):
        return None
    if len(dump) - 2 * (end - start) > kind.long_bytes:  # what is neither code nor line numbers may be one constant
        return None
    changed = bytearray(dump)
    changed[start:end:4] = dump[start:end:4].translate(_PLAIN_CALLS)
    return bytes(changed)


@versioned
def _reads_by_variable(_version: int, code: bytes) -> bool:
    return any(word & 63 == GETTABLE and word >> 14 & 511 < CONSTANT for (word,) in _INT.iter_unpack(code))


@versioned
def _read_guard(
    _version: int, free: int, load_global: Callable[[int, bytes], int], result: int, table: int, key: int
) -> list[int]:
    """Return the guard of a ``GETTABLE``. It calls the runtime only once the script has stored an object key."""
    call = [abc(MOVE, free + 1, table), abc(MOVE, free + 2, key), abc(CALL, free, 3, 3)]
    call += if_set(free, [abc(MOVE, result, free + 1), skip(1)])
    return [load_global(free, b"(get)"), *if_set(free, call)]


@versioned
def _store_object_key(_version: int, free: int, load_value: int, skipped: int) -> list[int]:
    """Complete the call of a ``SETTABLE`` guard, make the call that it returns, if any, and then skip instructions."""
    call = [load_value, abc(CALL, free, 4, 5)]
    return call + if_set(free, [abc(CALL, free, 4, 1), skip(skipped)])


@versioned
def _removal_if_nil(_version: int, register: int, removal_guard: Callable[[], list[int]]) -> list[int]:
    """Return the guard of a ``SETTABLE`` whose value is in a register. It also takes ``false`` for a removal."""
    guard = removal_guard()
    return [abc(TEST, register, 0, 1), skip(len(guard)), *guard]


def _stored_constant(value: bytes | float) -> bytes:
    """Return a constant in the format of ``string.dump``."""
    if isinstance(value, bytes):
        return b"\x04%b%b\0" % (_SIZE.pack(len(value) + 1), value)
    return b"\x03" + _DOUBLE.pack(value)


class _Function:
    """One function prototype, parsed from ``dump`` between ``start`` and ``end``."""

    rewritten: ClassVar = frozenset({GETTABLE, SETTABLE, CONCAT, LT, LE})
    """The instructions whose guards depend on the types of their operands."""
    relays_jumps: ClassVar = False
    """Whether a jump that the guards make too long is divided. Otherwise the function is too complex."""
    long_bytes: ClassVar[float] = math.inf
    """A function with a longer constant tells the runtime that the script holds a long string."""

    def __init__(self, dump: bytes, start: int) -> None:
        at = start + 8 + _SIZE.unpack_from(dump, start)[0] + 12
        self._head, self.upvalues, self._registers = dump[start : at - 1], dump[at - 4], dump[at - 1]
        (count,) = _INT.unpack_from(dump, at)
        self._code: list[int] = list(struct.unpack_from(f"<{count}I", dump, at + 4))
        self.opcode_bytes = slice(at + 4, at + 4 + 4 * count, 4)
        """Selects the first byte of each instruction in ``dump``."""
        at = self._read_constants(dump, self.opcode_bytes.stop)
        (count,) = _INT.unpack_from(dump, at)
        at += 4
        self._children: list[_Function] = []
        for _ in range(count):
            self._children.append(type(self)(dump, at))
            at = self._children[-1].end
        (count,) = _INT.unpack_from(dump, at)
        self._lines: list[int] = list(struct.unpack_from(f"<{count}i", dump, at + 4))
        self.end: int = self._read_names(dump, at + 4 + 4 * count)
        self._added: dict[bytes | float, int] = {}
        self._captured: set[int] = set()
        self._ops = self._opcodes()

    @classmethod
    def parse(cls, dump: bytes) -> _Function:
        """Return the main function of a dump."""
        return cls(dump, len(_HEADER))

    def _read_constants(self, dump: bytes, at: int) -> int:
        (count,) = _INT.unpack_from(dump, at)
        start = at = at + 4
        self._constant_types: list[int] = []
        self._numbers: dict[int, float] = {}
        self._texts: dict[bytes, int] = {}
        """The index of each short string."""
        self._longest_constant = 0
        self._nil: int | None = None
        """The operand that refers to the constant ``nil``."""
        for _ in range(count):
            if dump[at] == 0:
                self._nil = CONSTANT + len(self._constant_types)
            if dump[at] == 3:
                (self._numbers[len(self._constant_types)],) = _DOUBLE.unpack_from(dump, at + 1)
            if dump[at] == 4:
                (size,) = _SIZE.unpack_from(dump, at + 1)
                if size <= _SHORT_BYTES:
                    self._texts[dump[at + 9 : at + 8 + size]] = len(self._constant_types)
                else:
                    self._longest_constant = max(self._longest_constant, size - 1)
                self._constant_types.append(_SHORT_STRING if size <= _SHORT_BYTES else _OTHER)
                at += 9 + size
            else:
                self._constant_types.append(_NUMBER if dump[at] == 3 else _OTHER)
                at += 9 if dump[at] == 3 else 1 + dump[at]
        self._constants = dump[start:at]
        return at

    def _read_names(self, dump: bytes, at: int) -> int:
        (count,) = _INT.unpack_from(dump, at)
        at += 4
        self._locals: list[tuple[bytes, int, int]] = []
        for _ in range(count):
            end = at + 8 + _SIZE.unpack_from(dump, at)[0]
            self._locals.append((dump[at:end], *_SPAN.unpack_from(dump, end)))
            at = end + 8
        start = at
        at += 4
        for _ in range(_INT.unpack_from(dump, start)[0]):
            at += 8 + _SIZE.unpack_from(dump, at)[0]
        self._upvalue_names = dump[start:at]
        return at

    def _opcodes(self) -> list[int]:
        code = self._code
        ops = [word & 63 for word in code]
        if self._children or SETLIST in ops:
            for pc, op in enumerate(ops):
                if op == SETLIST and not code[pc] >> 14 & 511:
                    ops[pc + 1] = DATA
                elif op == CLOSURE:
                    for at in range(pc + 1, pc + 1 + self._children[code[pc] >> 14].upvalues):
                        if ops[at] == MOVE:
                            self._captured.add(code[at] >> 23)
                        ops[at] = DATA
        return ops

    # ------------------------------------------------------------ guards
    def _constant(self, value: bytes | float) -> int:
        return self._added.setdefault(value, len(self._constant_types) + len(self._added))

    def _global(self, register: int, name: bytes) -> int:
        return abx(GETGLOBAL, register, self._constant(name))

    def _load(self, register: int, operand: int) -> int:
        return abx(LOADK, register, operand - CONSTANT) if operand >= CONSTANT else abc(MOVE, register, operand)

    def _concat_guard(self, operands: list[int]) -> list[int]:
        """Return the instructions to insert before a ``CONCAT``, which charge for the result's length and check memory.

        They compute ``total = check(total, left, right)`` for each pair of operands.
        """
        free = self._registers
        guard = [self._global(free, b"(zero)")]
        for at in range(0, len(operands), 2):
            pair = [abc(MOVE, free + 2 + place, operand) for place, operand in enumerate(operands[at : at + 2])]
            guard += (abc(MOVE, free + 1, free), self._global(free, b"(concat)"), *pair)
            guard.append(abc(CALL, free, 2 + len(pair), 2))
        return guard

    def _compare_guard(self, left: int, right: int) -> list[int]:
        free = self._registers
        call = [self._load(free + 1, left), self._load(free + 2, right), abc(CALL, free, 3, 1)]
        return [self._global(free, b"(compare)"), *if_set(free, call)]

    def _key_guard(self, table: int, key: int, call: list[int]) -> list[int]:
        """Return the instructions to insert before a ``SETTABLE``, to detect when an object, such as a table or
        function, is used as a table key.

        The instructions look up a check function by ``type(key)`` and, if there is one, pass it to ``call``.
        """
        free = self._registers
        return [
            self._global(free, b"(type)"),
            abc(MOVE, free + 1, key),
            abc(CALL, free, 2, 2),
            self._global(free + 1, b"(keys)"),
            abc(GETTABLE, free, free + 1, free),
            *if_set(free, [abc(MOVE, free + 1, table), abc(MOVE, free + 2, key), *call]),
        ]

    def _removal_guard(self, table: int) -> list[int]:
        free = self._registers
        return [self._global(free, b"(removal)"), abc(MOVE, free + 1, table), abc(CALL, free, 2, 1)]

    def _tail_call_guard(self, pc: int) -> tuple[int, list[int]]:
        """Return an insert position and the instructions that turn the tail call at ``pc`` into a plain call. The
        instructions take effect only if the callee is a library function.

        The position may be before ``pc``. In ``f(g())``, for example, ``g`` returns a variable number of results, and
        Lua allows no instruction between the two calls.
        """
        code, free, start = self._code, self._registers, pc
        while self._ops[start] in {CALL, TAILCALL} and not code[start] >> 23:
            start -= 1
        callee = code[pc] >> 6 & 255
        plain = [*code[start:pc], abc(CALL, callee, code[pc] >> 23), abc(RETURN, callee, 0)]
        return start, [self._global(free, b"(library)"), abc(GETTABLE, free, free, callee), *if_set(free, plain)]

    def _operand_guard(self, version: int, pc: int, known: dict[int, int]) -> list[int]:
        op, word = self._ops[pc], self._code[pc]
        free, a, b, c = self._registers, word >> 6 & 255, word >> 23, word >> 14 & 511
        if op == CONCAT:
            operands = [number for number in range(b, c + 1) if known.get(number) != _SHORT_STRING]
            return self._concat_guard(operands) if operands else []
        if op == SETTABLE:
            if b >= CONSTANT:
                return []
            removal = self._removal_guard(a) if c == self._nil else []
            if c < CONSTANT and c not in known:
                removal = _removal_if_nil(version, c, partial(self._removal_guard, a))
            call = _store_object_key(version, free, self._load(free + 3, c), 1 + len(removal))
            return ([] if b in known else self._key_guard(a, b, call)) + removal
        if op == GETTABLE:
            return [] if c >= CONSTANT or c in known else _read_guard(version, free, self._global, a, b, c)
        return [] if self._operand_type(b, known) or self._operand_type(c, known) else self._compare_guard(b, c)

    # ------------------------------------------------------------ which operands need no guard
    def _operand_type(self, operand: int, known: dict[int, int]) -> int:
        return self._constant_types[operand - CONSTANT] if operand >= CONSTANT else known.get(operand, _OTHER)

    def _result_type(self, op: int, word: int, known: dict[int, int]) -> int:
        if op == LOADK:
            return self._constant_types[word >> 14]
        if op == MOVE:
            return self._operand_type(word >> 23, known)
        if ADD <= op <= POW:
            both = self._operand_type(word >> 23, known) == self._operand_type(word >> 14 & 511, known) == _NUMBER
            return _NUMBER if both else _OTHER
        return _NUMBER if op == LEN else _OTHER

    def _is_assigned(self, register: int, start: int, end: int) -> bool:
        return register in self._captured or any(
            op not in KEEP_A and (a := word >> 6 & 255) <= register <= (word >> 23 if op == LOADNIL else a)
            for op, word in zip(self._ops[start:end], self._code[start:end], strict=True)
        )

    def _operand_guards(self, version: int, check_time: Callable[[], None]) -> dict[int, list[int]]:
        """Return the runtime checks to insert before the instructions in ``rewritten``, by position.

        A check is omitted if the inferred operand types make it unnecessary. Register types are tracked within each
        basic block. Only the variable of a numeric loop keeps its type across blocks.
        """
        rows = list(enumerate(zip(self._ops, self._code, strict=True)))
        targets = {jump_target(pc, word) for pc, (op, word) in rows if op in JUMPS}
        guards: dict[int, list[int]] = {}
        loops: dict[int, int] = {}
        known: dict[int, int] = {}
        for pc, (op, word) in in_pieces(rows, check_time):
            if pc in targets:
                loops.pop(pc, None)
                known = dict.fromkeys(loops.values(), _NUMBER)
            if op in self.rewritten:
                guards[pc] = self._operand_guard(version, pc, known)
            a = word >> 6 & 255
            if op in SET_ONLY_A:
                kind = self._result_type(op, word, known)
                if kind and a not in self._captured:
                    known[a] = kind
                else:
                    known.pop(a, None)
            elif op not in KEEP_A:
                known = {register: kind for register, kind in known.items() if register < a}
            if op == FORPREP and not self._is_assigned(a + 3, pc + 1, jump_target(pc, word)):
                loops[jump_target(pc, word)] = a + 3
        return guards

    # ------------------------------------------------------------ output
    def _insert_guards(self, version: int, check_time: Callable[[], None]) -> None:
        code, ops = self._code, self._ops
        guards = {} if self.rewritten.isdisjoint(ops) else self._operand_guards(version, check_time)
        for pc, op in enumerate(ops):
            if op == TAILCALL:
                start, guard = self._tail_call_guard(pc)
                guards[start] = guard
            elif op == SETGLOBAL:
                code[pc] = abx(op, code[pc] >> 6 & 255, self._constant(b"(readonly)"))
        if self._longest_constant > self.long_bytes:
            free = self._registers
            guards[0] = [self._global(free, b"(long)"), abc(CALL, free, 1, 1), *guards.get(0, [])]
        if not any(guards.values()):
            return
        self._registers += _GUARD_REGISTERS
        if self._registers > _REGISTERS_MAX:
            raise TooComplexError
        sizes = [1] * len(code)
        for pc, guard in guards.items():
            sizes[pc] += len(guard)
        jumps = {pc: jump_target(pc, code[pc]) for pc, op in enumerate(ops) if op in JUMPS}
        places = (pc for pc, guard in guards.items() if guard and ops[pc] in self.rewritten)
        layout = Layout(sizes, jumps, places if self.relays_jumps else ())
        moved = layout.starts  # a jump to a guarded instruction lands on its guard
        self._code, lines, self._lines = [], self._lines, []
        done = 0
        for pc, target in jumps.items():
            code[pc] = abx(ops[pc], code[pc] >> 6 & 255, NO_JUMP + layout.next_hop(pc, target) - moved[pc + 1])
        for pc in layout.relays:
            guards[pc] = layout.relay_code(pc) + guards[pc]
        for pc, guard in [*sorted(guards.items()), (len(code), [])]:
            self._code += code[done:pc] + guard
            self._lines += lines[done:pc] + lines[pc : pc + 1] * len(guard)
            if guard and guard[-1] & 63 == RETURN:  # the calls copied into the guard keep their line numbers
                self._lines[4 - len(guard) :] = lines[pc : pc + len(guard) - 4]
            done = pc
        self._locals = [(name, moved[start], moved[end]) for name, start, end in self._locals]

    def guarded(self, version: int, check_time: Callable[[], None]) -> bytes:
        """Return this function's bytecode with the runtime checks inserted, in the format of ``string.dump``."""
        self._insert_guards(version, check_time)
        return b"".join(
            [
                self._head,
                struct.pack(f"<Bi{len(self._code)}I", self._registers, len(self._code), *self._code),
                _INT.pack(len(self._constant_types) + len(self._added)),
                self._constants,
                *map(_stored_constant, self._added),
                _INT.pack(len(self._children)),
                *[child.guarded(version, check_time) for child in in_pieces(self._children, check_time)],
                struct.pack(f"<i{len(self._lines)}ii", len(self._lines), *self._lines, len(self._locals)),
                *[name + _SPAN.pack(start, end) for name, start, end in self._locals],
                self._upvalue_names,
            ]
        )
