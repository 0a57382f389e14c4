from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Change(_message.Message):
    __slots__ = ["cause", "expires_ms", "key", "type", "value"]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    cause: str
    expires_ms: int
    key: bytes
    type: str
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., cause: _Optional[str] = ..., type: _Optional[str] = ..., value: _Optional[bytes] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ["args"]
    ARGS_FIELD_NUMBER: _ClassVar[int]
    args: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, args: _Optional[_Iterable[bytes]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ["database", "idempotency_key", "keys"]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    database: str
    idempotency_key: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., database: _Optional[str] = ..., idempotency_key: _Optional[str] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ["deleted", "replayed", "token"]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    deleted: int
    replayed: bool
    token: str
    def __init__(self, deleted: _Optional[int] = ..., token: _Optional[str] = ..., replayed: bool = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ["code", "definite", "message"]
    CODE_FIELD_NUMBER: _ClassVar[int]
    DEFINITE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    code: str
    definite: bool
    message: str
    def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., definite: bool = ...) -> None: ...

class ExecuteRequest(_message.Message):
    __slots__ = ["atomic", "commands", "consistency", "database", "idempotency_key"]
    ATOMIC_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    atomic: bool
    commands: _containers.RepeatedCompositeFieldContainer[Command]
    consistency: str
    database: str
    idempotency_key: str
    def __init__(self, commands: _Optional[_Iterable[_Union[Command, _Mapping]]] = ..., atomic: bool = ..., database: _Optional[str] = ..., consistency: _Optional[str] = ..., idempotency_key: _Optional[str] = ...) -> None: ...

class ExecuteResponse(_message.Message):
    __slots__ = ["replayed", "replies", "token"]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    REPLIES_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    replayed: bool
    replies: _containers.RepeatedCompositeFieldContainer[Reply]
    token: str
    def __init__(self, replies: _Optional[_Iterable[_Union[Reply, _Mapping]]] = ..., token: _Optional[str] = ..., replayed: bool = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ["consistency", "database", "key"]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    consistency: str
    database: str
    key: bytes
    def __init__(self, key: _Optional[bytes] = ..., database: _Optional[str] = ..., consistency: _Optional[str] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ["token", "value"]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    token: str
    value: bytes
    def __init__(self, value: _Optional[bytes] = ..., token: _Optional[str] = ...) -> None: ...

class Reply(_message.Message):
    __slots__ = ["array", "big_number", "blob", "boolean", "double", "error", "integer", "map", "nil", "status"]
    class Array(_message.Message):
        __slots__ = ["items"]
        ITEMS_FIELD_NUMBER: _ClassVar[int]
        items: _containers.RepeatedCompositeFieldContainer[Reply]
        def __init__(self, items: _Optional[_Iterable[_Union[Reply, _Mapping]]] = ...) -> None: ...
    class Map(_message.Message):
        __slots__ = ["pairs"]
        PAIRS_FIELD_NUMBER: _ClassVar[int]
        pairs: _containers.RepeatedCompositeFieldContainer[Reply.Pair]
        def __init__(self, pairs: _Optional[_Iterable[_Union[Reply.Pair, _Mapping]]] = ...) -> None: ...
    class Pair(_message.Message):
        __slots__ = ["key", "value"]
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: Reply
        value: Reply
        def __init__(self, key: _Optional[_Union[Reply, _Mapping]] = ..., value: _Optional[_Union[Reply, _Mapping]] = ...) -> None: ...
    ARRAY_FIELD_NUMBER: _ClassVar[int]
    BIG_NUMBER_FIELD_NUMBER: _ClassVar[int]
    BLOB_FIELD_NUMBER: _ClassVar[int]
    BOOLEAN_FIELD_NUMBER: _ClassVar[int]
    DOUBLE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    INTEGER_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    NIL_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    array: Reply.Array
    big_number: str
    blob: bytes
    boolean: bool
    double: float
    error: Error
    integer: int
    map: Reply.Map
    nil: bool
    status: str
    def __init__(self, nil: bool = ..., boolean: bool = ..., integer: _Optional[int] = ..., double: _Optional[float] = ..., big_number: _Optional[str] = ..., blob: _Optional[bytes] = ..., status: _Optional[str] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., array: _Optional[_Union[Reply.Array, _Mapping]] = ..., map: _Optional[_Union[Reply.Map, _Mapping]] = ...) -> None: ...

class SetRequest(_message.Message):
    __slots__ = ["condition", "database", "idempotency_key", "key", "ttl_ms", "value"]
    class Condition(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = []
    ALWAYS: SetRequest.Condition
    CONDITION_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    IDEMPOTENCY_KEY_FIELD_NUMBER: _ClassVar[int]
    IF_ABSENT: SetRequest.Condition
    IF_PRESENT: SetRequest.Condition
    KEY_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    condition: SetRequest.Condition
    database: str
    idempotency_key: str
    key: bytes
    ttl_ms: int
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., condition: _Optional[_Union[SetRequest.Condition, str]] = ..., database: _Optional[str] = ..., idempotency_key: _Optional[str] = ...) -> None: ...

class SetResponse(_message.Message):
    __slots__ = ["replayed", "stored", "token"]
    REPLAYED_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    replayed: bool
    stored: bool
    token: str
    def __init__(self, stored: bool = ..., token: _Optional[str] = ..., replayed: bool = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ["after_index", "after_position", "database", "keys", "prefixes"]
    AFTER_INDEX_FIELD_NUMBER: _ClassVar[int]
    AFTER_POSITION_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    after_index: int
    after_position: str
    database: str
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., prefixes: _Optional[_Iterable[bytes]] = ..., database: _Optional[str] = ..., after_index: _Optional[int] = ..., after_position: _Optional[str] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ["changes", "index", "position"]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    index: int
    position: str
    def __init__(self, index: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ..., position: _Optional[str] = ...) -> None: ...
