"""Every method and keyspace option of the .proto files has cells, or a reason why it has none."""

from collections.abc import Iterator

import rpc
from cells import DIMENSIONS
from testbed import KEYSPACES, MODES

# The value of a dimension whose cells use the method.
WITH_CELLS = {
    "Kv/Get": "operation=get",
    "Kv/MultiGet": "operation=multi-get",
    "Kv/Scan": "operation=scan",
    "Kv/Put": "operation=put",
    "Kv/CompareAndSet": "operation=cas",
    "Kv/Increment": "operation=increment",
    "Kv/Expire": "operation=expire",
    "Kv/Delete": "operation=delete",
    "Kv/Append": "operation=append",
    "Kv/Batch": "api=batch",
    "Kv/Pipeline": "api=pipeline",
    "Kv/OpenSession": "retry=session",
    "Txn/Commit": "api=txn",
    "Leases/GrantLease": "state=leased",
    "Leases/KeepAlive": "operation=renew",
    "Leases/RevokeLease": "operation=revoke",
    "Leases/GetLease": "operation=revoke",
    "Locks/AcquireLock": "operation=lock",
    "Locks/ReleaseLock": "operation=unlock",
    "Crdt/Update": "operation=crdt-add",
    "Crdt/Read": "operation=crdt-read",
    "Backup/SetMode": "mode=standby",
    "etcd.KV/Range": "operation=scan",
    "etcd.KV/RangeStream": "operation=stream-scan",
    "etcd.KV/Put": "operation=put",
    "etcd.KV/DeleteRange": "operation=delete-prefix",
    "etcd.KV/Txn": "operation=cas",
    "etcd.Lease/LeaseKeepAlive": "operation=renew",
    "etcd.Lease/LeaseRevoke": "operation=revoke",
}

# Each line has a service, message or enum, and some of its members.
WITHOUT_CELLS = {
    "They manage users, not keys; see the suites `security` and `etcd::users`": """
        Auth Login ChangePassword WhoAmI GetAuth ChangeAuth ChangeGrant GetAuditAnchor
        Auth ExportAuth ImportAuth
        etcd.Auth AuthStatus AuthEnable AuthDisable Authenticate
        etcd.Auth UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole
        etcd.Auth UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission
        etcd.Auth RoleRevokePermission
    """,
    "They describe or change the cluster, which all cells share": """
        Cluster GetInfo GetMap GetStatus TransferLeader ListMoves AddNode Decommission RemoveNode
        Cluster ReplaceNode LabelNode SetReplicas SetZones SetBalance CancelMove VerifyShard
        Cluster SplitShard MergeShards Resize RecoverShards MaintainNode SetSetting
        Monitor GetOverview GetActivity ListEvents GetDiagnostics
        Txn ListTransactions AcceptTime
        etcd.Cluster MemberList
        etcd.Maintenance Alarm Status Defragment MoveLeader
    """,
    "They act on a whole keyspace, which cells share; see `keyspaces`, `backup` and `etcd`": """
        Keyspaces CreateKeyspace AlterKeyspace DropKeyspace ListKeyspaces
        Backup Hold CutKeyspaces ExportCrdt ExportLeases Import RecordMirror ListMirrors
        Leases ListLeases
        etcd.KV Compact
        etcd.Lease LeaseLeases
        etcd.Maintenance HashKV Snapshot
    """,
    "They concern a sequence of writes, and a cell has one; see `watch` and `etcd`": """
        History Cut Watch
        Locks ObserveLock
        etcd.Watch Watch
    """,
    "It needs a write of unknown outcome; see `api::exactly_once`": "Kv Cancel",
    "They exist in one API and kind of keyspace; see `crdt` and `etcd`": """
        Crdt ListKeys AwaitThreshold Seal Erase Explain ReclaimRights
        etcd.Lease LeaseGrant LeaseTimeToLive
        etcd.Lock Lock Unlock
        etcd.Election Campaign Proclaim Leader Observe Resign
    """,
    "Each type has its own operations, and a counter stands for all; see `crdt`": """
        CrdtType CRDT_TYPE_GROW_COUNTER CRDT_TYPE_SET CRDT_TYPE_GROW_SET CRDT_TYPE_REGISTER
        CrdtType CRDT_TYPE_LWW CRDT_TYPE_MAP CRDT_TYPE_BOUNDED
    """,
    "They last only during a restore or a promotion; see `backup::modes`": """
        KeyspaceMode KEYSPACE_MODE_PROMOTING KEYSPACE_MODE_RESTORING
    """,
    "They describe the request that creates a keyspace, not the keyspace": """
        CreateKeyspaceRequest name mode dry_run required_features
    """,
    "They change no result while all nodes are connected and current": """
        KeyspaceSettings placement serve_unconfirmed default_read default_max_staleness
    """,
    "They matter only in a full keyspace; see `keyspaces` and `watch`": """
        KeyspaceSettings max_bytes retention_bytes
    """,
    "It matters only above 65,536 keys; see `etcd::large`": "KeyspaceSettings delete_in_parts",
}

OPTIONS = ("CreateKeyspaceRequest", "KeyspaceSettings")
ENUMS = ("Partitioner", "CrdtType", "KeyspaceMode", "AckLevel")


def declared() -> set[str]:
    names: set[str] = set()
    for file in rpc.files():
        api = "" if file.package == "quorate.v1" else "etcd."
        for service in file.service:
            names |= {f"{api}{service.name}/{it.name}" for it in service.method}
    for name in OPTIONS:
        fields = rpc.pool().FindMessageTypeByName(f"quorate.v1.{name}").fields
        names |= {f"{name}/{it.name}" for it in fields}
    for name in ENUMS:
        values = rpc.pool().FindEnumTypeByName(f"quorate.v1.{name}").values
        names |= {f"{name}/{it.name}" for it in values if not it.name.endswith("_UNSPECIFIED")}
    return names


def with_cells() -> set[str]:
    """The options and their values are those that the testbed really sets."""
    names = set(WITH_CELLS) | {f"KeyspaceMode/{mode}" for mode in MODES.values()}
    names |= {f"AckLevel/ACK_LEVEL_{ack.upper()}" for ack in DIMENSIONS["ack"]}
    for options in (KEYSPACES[kind] for kind in DIMENSIONS["keyspace"]):
        names |= {f"CreateKeyspaceRequest/{name}" for name in options}
        names |= {f"KeyspaceSettings/{name}" for name in options.get("settings", ())}
        for field, enum in (("partitioner", "Partitioner"), ("crdt_type", "CrdtType")):
            names |= {f"{enum}/{options[field]}"} if field in options else set()
    return names


def gaps() -> Iterator[str]:
    lines = [line.split() for text in WITHOUT_CELLS.values() for line in text.splitlines()]
    excused = {f"{line[0]}/{member}" for line in lines for member in line[1:]}
    for name in declared() - with_cells() - excused:
        yield f"{name} needs cells, or a reason in tests/pairwise/inventory.py"
    for name in (with_cells() | excused) - declared():
        yield f"{name} is listed, but is not in the .proto files"
    for name in with_cells() & excused:
        yield f"{name} has cells, and a reason why it has none"
    for method, selector in WITH_CELLS.items():
        dimension, value = selector.split("=")
        if value not in DIMENSIONS[dimension]:
            yield f"{method} has no cells, because none has {selector}"
