import datetime

from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RPCHeader(_message.Message):
    __slots__ = ("protocol_version", "id", "addr")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDR_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    id: bytes
    addr: bytes
    def __init__(self, protocol_version: _Optional[int] = ..., id: _Optional[bytes] = ..., addr: _Optional[bytes] = ...) -> None: ...

class ClusterName(_message.Message):
    __slots__ = ("cluster_id", "generations")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    generations: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ..., generations: _Optional[bytes] = ...) -> None: ...

class Log(_message.Message):
    __slots__ = ("index", "term", "type", "data", "extensions", "appended_at")
    class LogType(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LOG_COMMAND: _ClassVar[Log.LogType]
        LOG_NOOP: _ClassVar[Log.LogType]
        LOG_ADD_PEER_DEPRECATED: _ClassVar[Log.LogType]
        LOG_REMOVE_PEER_DEPRECATED: _ClassVar[Log.LogType]
        LOG_BARRIER: _ClassVar[Log.LogType]
        LOG_CONFIGURATION: _ClassVar[Log.LogType]
    LOG_COMMAND: Log.LogType
    LOG_NOOP: Log.LogType
    LOG_ADD_PEER_DEPRECATED: Log.LogType
    LOG_REMOVE_PEER_DEPRECATED: Log.LogType
    LOG_BARRIER: Log.LogType
    LOG_CONFIGURATION: Log.LogType
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    TYPE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    EXTENSIONS_FIELD_NUMBER: _ClassVar[int]
    APPENDED_AT_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    type: Log.LogType
    data: bytes
    extensions: bytes
    appended_at: _timestamp_pb2.Timestamp
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., type: _Optional[_Union[Log.LogType, str]] = ..., data: _Optional[bytes] = ..., extensions: _Optional[bytes] = ..., appended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class AppendEntriesRequest(_message.Message):
    __slots__ = ("rpc_header", "term", "leader", "prev_log_entry", "prev_log_term", "entries", "leader_commit_index", "lineage", "lease", "outcomes", "generations")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    PREV_LOG_ENTRY_FIELD_NUMBER: _ClassVar[int]
    PREV_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LEADER_COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    leader: bytes
    prev_log_entry: int
    prev_log_term: int
    entries: _containers.RepeatedCompositeFieldContainer[Log]
    leader_commit_index: int
    lineage: bytes
    lease: int
    outcomes: bytes
    generations: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., leader: _Optional[bytes] = ..., prev_log_entry: _Optional[int] = ..., prev_log_term: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Log, _Mapping]]] = ..., leader_commit_index: _Optional[int] = ..., lineage: _Optional[bytes] = ..., lease: _Optional[int] = ..., outcomes: _Optional[bytes] = ..., generations: _Optional[bytes] = ...) -> None: ...

class RawEntries(_message.Message):
    __slots__ = ("entries",)
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, entries: _Optional[_Iterable[bytes]] = ...) -> None: ...

class AppendEntriesResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "last_log", "success", "no_retry_backoff", "hint_index", "hint_term", "foreign", "promised_ms", "awaits_commit", "outcomes")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    NO_RETRY_BACKOFF_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_FIELD_NUMBER: _ClassVar[int]
    PROMISED_MS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_COMMIT_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    last_log: int
    success: bool
    no_retry_backoff: bool
    hint_index: int
    hint_term: int
    foreign: bool
    promised_ms: int
    awaits_commit: bool
    outcomes: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., last_log: _Optional[int] = ..., success: _Optional[bool] = ..., no_retry_backoff: _Optional[bool] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ..., foreign: _Optional[bool] = ..., promised_ms: _Optional[int] = ..., awaits_commit: _Optional[bool] = ..., outcomes: _Optional[bytes] = ...) -> None: ...

class RequestVoteRequest(_message.Message):
    __slots__ = ("rpc_header", "term", "candidate", "last_log_index", "last_log_term", "leadership_transfer", "lineage")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CANDIDATE_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    LEADERSHIP_TRANSFER_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    candidate: bytes
    last_log_index: int
    last_log_term: int
    leadership_transfer: bool
    lineage: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., candidate: _Optional[bytes] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ..., leadership_transfer: _Optional[bool] = ..., lineage: _Optional[bytes] = ...) -> None: ...

class RequestVoteResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "peers", "granted")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    peers: bytes
    granted: bool
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., peers: _Optional[bytes] = ..., granted: _Optional[bool] = ...) -> None: ...

class RequestPreVoteRequest(_message.Message):
    __slots__ = ("rpc_header", "term", "last_log_index", "last_log_term", "lineage")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    last_log_index: int
    last_log_term: int
    lineage: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ..., lineage: _Optional[bytes] = ...) -> None: ...

class RequestPreVoteResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "granted")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    granted: bool
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., granted: _Optional[bool] = ...) -> None: ...

class TimeoutNowRequest(_message.Message):
    __slots__ = ("rpc_header", "term")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ...) -> None: ...

class TimeoutNowResponse(_message.Message):
    __slots__ = ("rpc_header",)
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ...) -> None: ...

class InstallSnapshotRequest(_message.Message):
    __slots__ = ("rpc_header", "term", "leader", "last_log_index", "last_log_term", "peers", "configuration", "configuration_index", "size", "data", "snapshot_version", "lineage", "checksum")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_INDEX_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_VERSION_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    leader: bytes
    last_log_index: int
    last_log_term: int
    peers: bytes
    configuration: bytes
    configuration_index: int
    size: int
    data: bytes
    snapshot_version: int
    lineage: bytes
    checksum: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., leader: _Optional[bytes] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ..., peers: _Optional[bytes] = ..., configuration: _Optional[bytes] = ..., configuration_index: _Optional[int] = ..., size: _Optional[int] = ..., data: _Optional[bytes] = ..., snapshot_version: _Optional[int] = ..., lineage: _Optional[bytes] = ..., checksum: _Optional[bytes] = ...) -> None: ...

class InstallSnapshotResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "success", "foreign")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_FIELD_NUMBER: _ClassVar[int]
    FOREIGN_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    success: bool
    foreign: bool
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., success: _Optional[bool] = ..., foreign: _Optional[bool] = ...) -> None: ...

class StandingRequest(_message.Message):
    __slots__ = ("rpc_header", "first_members")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    FIRST_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    first_members: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., first_members: _Optional[bytes] = ...) -> None: ...

class StandingResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "last_log", "configuration", "first_members")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_FIELD_NUMBER: _ClassVar[int]
    CONFIGURATION_FIELD_NUMBER: _ClassVar[int]
    FIRST_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    last_log: int
    configuration: bytes
    first_members: bytes
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., last_log: _Optional[int] = ..., configuration: _Optional[bytes] = ..., first_members: _Optional[bytes] = ...) -> None: ...

class ReadIndexRequest(_message.Message):
    __slots__ = ("rpc_header", "term")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ...) -> None: ...

class ReadIndexResponse(_message.Message):
    __slots__ = ("rpc_header", "term", "index")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    term: int
    index: int
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., term: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class AskRequest(_message.Message):
    __slots__ = ("rpc_header", "data", "to")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    data: bytes
    to: str
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., data: _Optional[bytes] = ..., to: _Optional[str] = ...) -> None: ...

class AskResponse(_message.Message):
    __slots__ = ("rpc_header", "data", "refusal")
    RPC_HEADER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    rpc_header: RPCHeader
    data: bytes
    refusal: str
    def __init__(self, rpc_header: _Optional[_Union[RPCHeader, _Mapping]] = ..., data: _Optional[bytes] = ..., refusal: _Optional[str] = ...) -> None: ...
