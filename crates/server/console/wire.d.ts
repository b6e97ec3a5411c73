// The fields of the HTTP API that the console reads. proto/quorate/v1 documents them.

/** A 64-bit number in decimal. */
type U64 = string;
/** Seconds, such as `1.5s`. */
type Duration = string;
type Base64 = string;
/** One character from 0 to 255 per byte, so that it sorts and slices as keys do. */
type Bytes = string;

/** The response of each method. */
interface Methods {
  "Auth/GetAuth": {
    state: { users: { name: string; tokens: { name: string; expires: string }[] }[] };
  };
  "Auth/Login": { token: string };
  "Auth/WhoAmI": Identity;
  "Backup/Hold": object;
  "Backup/ListMirrors": { checkpoints: MirrorCheckpoint[]; now: U64 };
  "Cluster/GetMap": { map?: ClusterMap };
  "Cluster/GetStatus": NodeStatus;
  "Cluster/ListMoves": { report: { moves: MoveStatus[]; obstacles: string[] } };
  "Crdt/ListKeys": { values: CrdtValue[]; next_start: Base64 };
  "Crdt/Read": { value: CrdtValue; receipt: Receipt };
  "Crdt/Update": { counter?: { decimal: string } };
  "History/Cut": { time: U64 };
  "Keyspaces/CreateKeyspace": object;
  "Keyspaces/ListKeyspaces": {
    keyspaces: { keyspace: Keyspace; bytes?: U64; history_bytes?: U64; garbage_bytes?: U64 }[];
  };
  "Kv/CompareAndSet": { applied: boolean; revision: U64 };
  "Kv/Delete": { applied: boolean; found: boolean };
  "Kv/Get": StoredKey;
  "Kv/Increment": { number: string };
  "Leases/GetLease": { keys: Base64[]; more: boolean };
  "Leases/ListLeases": {
    leases: { id: U64; ttl: Duration; remaining?: Duration }[]; more: boolean;
  };
  "Monitor/GetActivity": Activity;
  "Monitor/GetOverview": Overview;
  "Monitor/ListEvents": { events: ClusterEvent[]; silent_node_ids: U64[] };
  "Txn/ListTransactions": { transactions: Transaction[]; unreachable_shards: U64[]; more: boolean };
}

interface Failure {
  reason?: string; outcome?: string; message?: string; field?: string; log_time?: U64;
}
interface Receipt {
  level: string; shard: U64; node_id: U64; unsettled: U64; age_bound?: Duration;
}
interface Identity {
  principal: string; mode: string;
  grants: { right: string; start: Base64; end: Base64; keyspace: string }[];
}

interface ClusterMap {
  epoch: U64; shards: MapShard[]; keyspace_shards: MapShard[]; keyspaces: Keyspace[];
}
interface MapShard { id: U64; keyspace: number; replicas: { node_id: U64 }[] }
interface Keyspace {
  id: number; name: string; partitioner: string; crdt_type: string; mode: string;
  backed_up: U64; standby_epoch: U64;
  holds: { name: string; time: U64; expires_at_ms: U64; overrun: boolean }[];
  settings?: { retention?: Duration };
}

interface Overview {
  node_id: U64; cluster_name: string; age?: Duration; keys: U64; bytes: U64;
  health: { healthy: boolean; shards: U64; serving_shards: U64; node_failures_tolerated: U64 };
  problems: { severity: string; description: string; remedy: string }[];
  tolerance: string[]; nodes: NodeOverview[]; shards: ShardOverview[];
  meta_serves: boolean; meta_leaderless_for?: Duration;
}
interface NodeOverview {
  node: {
    id: U64; name: string; state: string; client_address: string; peer_address: string;
    labels: Record<string, string | undefined>; maintenance_until_ms: U64;
  };
  status?: NodeStatus; member?: { load: number };
  problem: string; silent_for?: Duration; replicas: number; leaders: number;
}
interface NodeStatus {
  phase: string; ready: boolean; uptime?: Duration; version: string; warnings: string[];
  disk?: { used_bytes: U64; free_bytes: U64 };
  memory?: { resident_bytes: U64; budget_bytes: U64 };
  replicas: ReplicaStatus[]; peers: PeerStatus[];
  settings: { name: string; value: string; source: string }[];
}
interface PeerStatus {
  node_id: U64; connected: boolean; detail: string; round_trip?: Duration; clock_offset_ms?: string;
}
interface ReplicaStatus {
  shard: U64; role: string; health: string; term: U64; leader_node_id: U64;
  commit: U64; applied: U64; last: U64; log_bytes: U64; leaderless_for?: Duration;
  progress: { node_id: U64; matched: U64 }[];
}
interface ShardOverview {
  shard: U64; keyspace: string; voters: U64[]; learners: U64[]; leader_node_id: U64;
  term: U64; commit: U64; lag?: U64; keys: U64; bytes: U64; serves: boolean; moving: boolean;
}
interface MoveStatus {
  shard: U64; from_node_id: U64; to_node_id: U64; of_leader: boolean; why: string; stage: string;
  bytes: U64; copied_bytes: U64; children: U64[];
}

interface Rates { reads: number; writes: number }
interface ActivityPoint extends Rates {
  clock_ms: U64; errors: number; p50?: Duration; p99?: Duration; disk_bytes: U64;
  nodes: number; members: number;
}
interface Activity {
  history: ActivityPoint[];
  nodes: { node_id: U64; point?: ActivityPoint }[];
  shards: (Rates & { shard: U64; keyspace: string })[];
  hot_keys: (Rates & { keyspace: string; key: Base64 })[];
  users: LoadSource[]; addresses: LoadSource[]; keyspaces: LoadSource[]; prefixes: LoadSource[];
  slow_requests: SlowCall[];
  locks: { keyspace: string; key: Base64; waiters: number; lease_ids: U64[] }[];
  silent_node_ids: U64[];
}
interface LoadSource extends Rates {
  user: string; address: string; keyspace: string; prefix: Base64; ranges: number; refused: number;
}
interface SlowCall {
  clock_ms: U64; node_id: U64; method: string; code: string; request_id: string; took: Duration;
  keyspace: string; user: string; trace_id: string; stages: { name: string; after?: Duration }[];
}
interface ClusterEvent {
  clock_ms: U64; kind: string; description: string; node_id: U64; shards: U64[];
}
interface Transaction {
  id: Base64; keyspace: string; anchor: Base64; age?: Duration; committed: boolean; shards: U64[];
  intent_count: U64; waiter_count: U64;
}
interface MirrorCheckpoint {
  keyspace: { name: string; id: number; mode_epoch: U64 };
  source: string; source_keyspace: string; source_time: U64;
}

interface StoredKey {
  found: boolean; value: Base64; revision: U64; create_revision: U64; log_time: U64;
  expires_at_ms: U64; lease_id: U64; receipt: Receipt;
}
interface CrdtValue {
  key: Base64; counter?: { decimal: string }; entries: { member: Base64; values: Base64[] }[];
  more: boolean; sealed: boolean;
}
/** Has each field as text or, if it is not UTF-8, in base64. */
type Listed = Partial<Record<`${"key" | "value" | "prefix"}${"" | "_base64"}`, string>>;
interface ListedVersion extends Listed {
  revision: U64; time: U64; expires_at_ms?: U64; lease_id?: U64;
}
interface Listing { keys: ListedVersion[]; prefixes?: Listed[]; next?: string }
interface Change extends ListedVersion { type: string; cause: string; previous?: ListedVersion }

interface DevNode { id: number; state: "running" | "paused" | "stopped" }
interface DevCluster { nodes: DevNode[]; cuts: [number, number][] }
