//! The suites, each a module of its own: one program for all of them is linked once, and they run
//! side by side, for they wait more than they compute. `README.md` has the question of each.

mod bad_input;
mod bugs;
mod clocks;
mod compose;
mod copies;
mod counts;
mod crashes;
mod damage;
mod deploy;
mod dev;
mod every_node;
mod exactly_once;
mod faults;
mod flips;
mod frozen;
mod hostile;
mod kills;
mod labs;
mod life;
mod metrics;
mod moves;
mod names;
mod pipeline;
mod readme;
mod reads;
mod real_input;
mod resharding;
mod restarts;
mod shape;
mod small_disk;
mod smoke;
mod snapshots;
mod strangers;
mod transfer;
mod upgrade;
