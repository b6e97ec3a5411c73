//! Replica placement: pure functions that compute changes to the cluster map.
//!
//! | item | purpose |
//! |---|---|
//! | [`place`], [`first_map()`] | the placement and map of a new cluster |
//! | [`admin`] | applies operators' requests and joins to the map |
//! | [`check_satisfiable`], [`place_new_shards`] | validates and places a new keyspace |
//! | [`keyspaces`] | creates, alters and drops keyspaces, and tracks their quotas |
//! | [`NodeReports`] | the replicas that the nodes report |
//! | [`Observer`] | follows the reports over time: rates, idle shards and lasting problems |
//! | [`plan`], [`compute_schedule()`] | chooses repairs and rebalancing steps |
//! | [`forecast()`] | predicts all steps that follow a change |
//! | [`moves`], [`resharding`] | tracks moves, splits and merges in the map |
//! | [`awaited_groups`] | the copies for which a new node waits |
//! | [`Tolerance`] | the failures that the cluster survives |
//! | [`gaps`] | what backups and mirrors do not protect |
//! | [`view`] | the cluster's health and problems, from the status of its nodes |
//!
//! Nothing here reads a clock or does I/O. Results are the same on every platform, so all initial
//! members compute the same map.
//!
//! This crate only proposes changes. The state machine validates them, and the controller executes
//! them.

pub mod admin;
mod constraints;
mod failure;
mod first_map;
mod forecast;
pub mod gaps;
mod joining;
mod journals;
pub mod keyspaces;
mod load;
mod maintenance;
mod matching;
pub mod moves;
mod observer;
mod planner;
mod policy;
mod pools;
pub mod recovery;
mod reports;
pub mod resharding;
mod ring;
mod schedule;
mod tolerance;
pub mod view;
mod zones;

pub use constraints::{check_satisfiable, count_misplaced_shards};
pub use first_map::{BootstrapConfig, META_VOTERS_MAX, first_map, meta_replicas};
pub use forecast::forecast;
pub use joining::awaited_groups;
pub use load::ShardLoad;
pub use observer::Observer;
pub use planner::{
    BlockedReason, ClusterModel, Liveness, MoveReason, NodeModel, Plan, PlanStep, PoolModel,
    ReplicaChange, ShardModel, plan,
};
pub use reports::{NodeReports, QuietTimes, ShardLimits, total_bytes};
pub use ring::{Candidate, place};
pub use schedule::{Schedule, compute_schedule, place_new_shards};
pub use tolerance::{Faults, Tolerance, groups_at_zone_risk};
pub use zones::may_lead;
