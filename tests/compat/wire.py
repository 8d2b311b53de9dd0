"""Sample messages, and values as JSON data."""

import dataclasses
import enum
import itertools

import msgspec
from msgspec import inspect

from swarmcache import chunks
from tests.compat import adapter

TIME_US = 1_700_000_000_000_000


def plain(value):
    """Message fields are keyed by wire key; fields of binary records by position."""
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        tag = {config.tag_field: config.tag} if config.tag else {}
        fields = msgspec.structs.fields(value)
        return tag | {each.encode_name: plain(getattr(value, each.name)) for each in fields}
    if dataclasses.is_dataclass(value):
        value = tuple(getattr(value, each.name) for each in dataclasses.fields(value))
        return {str(at): plain(each) for at, each in enumerate(value)}
    if isinstance(value, dict):
        return {str(plain(key)): plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, bytes | bytearray):
        return f"hex:{value.hex()}"
    if value is msgspec.UNSET:
        return "unset"
    return value.value if isinstance(value, enum.Enum) else value


def messages(channels):
    """Each message twice, as it travels: with all fields set, and with only the required ones."""
    return {
        f"{channel} {name}": repr(encode(message))[2:-1]
        for channel, (types, encode) in channels.items()
        for name, message in _samples_of(types)
    }


def _samples_of(types):
    info = inspect.type_info(types)
    for struct in getattr(info, "types", [info]):
        full = _sample(struct, "", itertools.count(5))
        required = {f.name: getattr(full, f.name) for f in struct.fields if f.required}
        yield f"{struct.tag} full", full
        yield f"{struct.tag} defaults", struct.cls(**required)


def _sample(info, name, numbers, default=None):
    number = 5 + next(numbers) % 11
    match info:
        case inspect.StructType():
            fields = {f.name: _sample(f.type, f.name, numbers, f.default) for f in info.fields}
            return info.cls(**fields)
        case inspect.UnionType():
            first = next(each for each in info.types if not isinstance(each, inspect.NoneType))
            return _sample(first, name, numbers)
        case inspect.ListType():
            return [_sample(info.item_type, name, numbers)]
        case inspect.VarTupleType():
            return (_sample(info.item_type, name, numbers),)
        case inspect.EnumType():
            return [*info.cls][-1]
        case inspect.LiteralType():
            return next(each for each in info.values if each != default)
        case inspect.TupleType():
            return tuple(_sample(each, name, numbers) for each in info.item_types)
        case inspect.DictType():
            key = _sample(info.key_type, "key", numbers)
            return {key: _sample(info.value_type, name, numbers)}
        case inspect.BytesType():
            length = info.max_length if info.max_length == 16 else 32
            return f"/{name}-{number}".encode().ljust(length, b"x")[:length]
    return {
        inspect.BoolType: default is not True,
        inspect.IntType: number,
        inspect.FloatType: number + 0.5,
        inspect.StrType: f"{name}-{number}",
        inspect.AnyType: number,
    }[type(info)]


def group(sizes, split=False):
    return adapter.group_of(
        {
            chunks.FileVersion(b"/nfs/%d" % at, size_bytes, 7): bytes([at]) * size_bytes
            for at, size_bytes in reversed(list(enumerate(sizes)))
        },
        split,
    )


def gossip():
    """A datagram of each type. Introductions are compressed, so their bytes depend on zlib."""
    payloads = adapter.gossip_payloads()
    introductions = adapter.gossip_sections(payloads.pop("introductions"))
    sealed = {name: adapter.seal_datagram(payload, TIME_US) for name, payload in payloads.items()}
    return plain(sealed | {"introductions": introductions})


def transfers():
    """Data-plane frames, and values that all nodes must compute in the same way."""
    return plain(
        {
            "data_plane": adapter.data_plane_frames(),
            # Small files that share a chunk, and others around the size of one.
            "group": group((100, 200_000, 70_000, 5, 262_143, 262_144, 7, 600_000)),
            "split_group": group((100, 1 << 20, 600_000, 800_000), split=True),
            "chunk_mask": chunks.mask_to_bytes(chunks.mask_of([0, 3, 17])),
        }
    )


def stored_ids():
    """The ids and digests under which replicas are stored."""
    origins = [chunks.origin_of(home, uid) for home in ("", "host") for uid in (0, 1000)]
    versions = [chunks.FileVersion(b"/nfs/a\xff", 5, 7, origin) for origin in origins]
    manifest = chunks.Manifest(chunks.ChunkLayout(300_000, 262_144), (b"a" * 32, b"b" * 32))
    return plain(
        {
            "version_ids": {each.origin: each.version_id for each in versions},
            "manifest_root": manifest.root,
            "chunk_sizes": [chunks.choose_chunk_size(10**power) for power in range(13)],
        }
    )
