//! The plan of a simulation: its settings and everything that is done to the cluster, as lines of
//! text. A seed decides the lines, and what they leave open: delays, losses, the times of writes.
//!
//! ```text
//! seed 17
//! set voters 5
//! at 12 crash 2
//! ```

use std::fmt;
use std::str::FromStr;

use quorate_raft::Config;

use super::rng::Rng;
use super::world::{SETTINGS, World};

/// Ticks with faults in a run.
const TICKS: u64 = 1_500;

/// Declares the actions, each with its name and its numbers.
macro_rules! actions {
    ($($(#[doc = $what:literal])* $action:ident($($number:ident),*) = $name:literal,)+) => {
        /// Something that is done to a cluster. Nodes are counted from 0, over the number of nodes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Action {
            $($(#[doc = $what])* $action { $($number: u64),* },)+
        }

        impl fmt::Display for Action {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Action::$action { $($number),* } => {
                        write!(f, $name)?;
                        $(write!(f, " {}", $number)?;)*
                        Ok(())
                    })+
                }
            }
        }

        impl Action {
            fn parse(name: &str, mut numbers: impl Iterator<Item = u64>) -> Option<Self> {
                let action = match name {
                    $($name => Action::$action { $($number: numbers.next()?),* },)+
                    _ => return None,
                };
                numbers.next().is_none().then_some(action)
            }
        }
    };
}

actions! {
    // --- Work --------------------------------------------------------------------------------
    /// At all replicas that believe to lead, deposed ones included.
    Propose(bytes) = "propose",
    Read(node) = "read",
    Checkpoint(node) = "checkpoint",
    Transfer(node) = "transfer-to",
    /// The same, but the leader steps down if that fails.
    ForceTransfer(node) = "force-transfer-to",
    /// The number decides what is changed.
    ChangeMembers(draw) = "change-members",
    /// Deletes a replica that was removed; its node gets another one.
    Retire(node) = "retire",

    // --- Faults ------------------------------------------------------------------------------
    Crash(node) = "crash",
    CrashLeader() = "crash-leader",
    StartAll() = "start-all",
    /// A crash and a start at once.
    Restart(node) = "restart",
    Pause(node, ticks) = "pause",
    /// All but the leader restart: a power failure in one room.
    RestartFollowers() = "restart-followers",
    /// An election timeout as an input: a hint of the driver that the leader is gone.
    HintElection(node) = "hint-election",
    /// A crash, after which the last entries are missing on the disk, as far as others hold them.
    DiskGoesBack(node) = "disk-goes-back",
    SlowDisk(node, ticks) = "slow-disk",

    // --- The network -------------------------------------------------------------------------
    Cut(from, to) = "cut",
    /// A bit for each node: the side on which it is.
    Split(sides) = "split",
    /// Cuts the leader off. For this time the others get a hint with every tick, and elect another
    /// one as early as their promises allow.
    Isolate(hurry) = "isolate-leader",
    /// Each node reaches its two neighbours.
    Ring() = "ring",
    /// Two halves that reach each other through one node alone.
    Bridge(node) = "bridge",
    Reconnect() = "reconnect",

    // --- The weather: see there --------------------------------------------------------------
    Loss(per_mille) = "loss",
    Doubled(per_mille) = "doubled",
    Delay(ticks) = "delay",
    Stray(per_mille) = "stray",
    Damaged(per_mille) = "damaged",
    Bandwidth(bytes) = "bandwidth",
    Largest(bytes) = "largest-append",
    DiskTime(ticks) = "disk-time",
    ReportTime(ticks) = "report-time",
    ApplyTime(ticks) = "apply-time",
    CrashAfterInstall(per_mille) = "crash-after-install",
}

/// What is simulated. Without a line it is another plan that can be simulated: so a failing one can
/// be made shorter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub ticks: u64,
    pub lines: Vec<Line>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Line {
    /// The number of a setting in the table of them, and its value.
    Set(usize, u64),
    /// When something is done.
    At(u64, Action),
}

impl Plan {
    /// The plan of a seed.
    pub fn of(seed: u64) -> Self {
        let mut rng = Rng::new(seed.wrapping_mul(31));
        let drawn = SETTINGS.iter().enumerate();
        let drawn =
            drawn.filter_map(|(at, setting)| Some(Line::Set(at, (setting.draw)(&mut rng)?)));
        let mut lines: Vec<_> = drawn.collect();
        // Some mistakes strike only where nothing is slow.
        let calm = rng.chance(300);
        lines.extend((0..KINDS).map(|kind| Line::At(0, weather(&mut rng, kind, calm))));
        let faults = [5, 20, 60, 150][rng.below(4) as usize];
        // Some groups have much to do, and some next to nothing.
        let work = [300, 300, 300, 10][rng.below(4) as usize];
        // It has a generator of its own, so that seeds keep their other faults.
        let mut links = Rng::new(rng.clone().next());
        let link_faults = if !calm && links.chance(250) { 5 } else { 0 };
        for tick in 0..TICKS {
            let mut actions = [None; 7];
            if rng.chance(faults) {
                actions[0] = Some(fault(&mut rng, calm));
            }
            actions[1] = rng.often(work, 0, 59).map(|bytes| Action::Propose { bytes });
            actions[2] = rng.often(work * 2 / 3, 0, 15).map(|node| Action::Read { node });
            actions[3] = rng.often(15, 0, 15).map(|node| Action::Checkpoint { node });
            actions[4] = rng.often(20, 0, u64::MAX - 1).map(|draw| Action::ChangeMembers { draw });
            actions[5] = rng.often(10, 0, 15).map(|node| Action::Retire { node });
            actions[6] = links.chance(link_faults).then(|| link_fault(&mut links));
            lines.extend(actions.into_iter().flatten().map(|action| Line::At(tick, action)));
        }
        Self { seed, ticks: TICKS, lines }
    }

    /// The cluster at its start.
    pub fn world(&self) -> World {
        let mut world = World::of_voters(3, Config::default());
        for line in &self.lines {
            if let Line::Set(at, value) = *line {
                (SETTINGS[at].set)(&mut world, value);
            }
        }
        world
    }

    /// What is done at this time. The lines are in the order of time.
    pub fn at(&self, tick: u64) -> impl Iterator<Item = Action> + '_ {
        let before = |line: &Line| !matches!(line, Line::At(at, _) if *at >= tick);
        let actions = self.lines[self.lines.partition_point(before)..].iter();
        actions.map_while(move |line| match line {
            Line::At(at, action) if *at == tick => Some(*action),
            _ => None,
        })
    }
}

/// How many kinds of weather there are.
const KINDS: u64 = 9;

/// Weather of one of these kinds; the first value of each is the calm one.
fn weather(rng: &mut Rng, kind: u64, calm: bool) -> Action {
    let mut one_of = |values: &[u64]| match calm {
        true => values[0],
        false => values[rng.below(values.len() as u64) as usize],
    };
    match kind {
        0 => Action::Loss { per_mille: one_of(&[0, 20, 200]) },
        1 => Action::Doubled { per_mille: one_of(&[0, 50]) },
        2 => Action::Delay { ticks: one_of(&[0, 2, 15]) },
        3 => Action::Stray { per_mille: one_of(&[0, 20]) },
        4 => Action::Damaged { per_mille: one_of(&[0, 0, 0, 10]) },
        5 => Action::DiskTime { ticks: one_of(&[0, 3, 25]) },
        6 => Action::ReportTime { ticks: one_of(&[0, 10]) },
        7 => Action::ApplyTime { ticks: one_of(&[0, 20]) },
        _ => Action::CrashAfterInstall { per_mille: one_of(&[0, 500]) },
    }
}

fn link_fault(rng: &mut Rng) -> Action {
    let draw = rng.below(3) as usize;
    match rng.chance(500) {
        true => Action::Bandwidth { bytes: [0, 5, 40][draw] },
        false => Action::Largest { bytes: [0, 0, 150][draw] },
    }
}

fn fault(rng: &mut Rng, calm: bool) -> Action {
    let (node, other) = (rng.below(16), rng.below(16));
    match rng.below(32) {
        0 | 1 => Action::Crash { node },
        2 => Action::CrashLeader {},
        3..=7 => Action::StartAll {},
        8 | 9 => Action::Restart { node },
        10 => Action::Pause { node, ticks: rng.between(1, 500) },
        11 | 12 => Action::Cut { from: node, to: other },
        13 => Action::Split { sides: rng.below(1 << 8) },
        // The entries that such a leader appends now are overwritten later.
        14..=16 => Action::Isolate { hurry: [0, 1, 200, 200][rng.below(4) as usize] },
        17 => Action::Ring {},
        18 => Action::Bridge { node },
        19..=23 => Action::Reconnect {},
        24..=25 => Action::Transfer { node },
        26 => Action::ForceTransfer { node },
        27 if node < 4 => Action::HintElection { node },
        27 => Action::RestartFollowers {},
        28 => Action::DiskGoesBack { node },
        29 => Action::SlowDisk { node, ticks: [0, 100, 300][rng.below(3) as usize] },
        _ => {
            let kind = rng.below(KINDS);
            weather(rng, kind, calm)
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}\nticks {}", self.seed, self.ticks)?;
        for line in &self.lines {
            match line {
                Line::Set(at, value) => writeln!(f, "set {} {value}", SETTINGS[*at].name)?,
                Line::At(at, action) => writeln!(f, "at {at} {action}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut plan = Self { seed: 0, ticks: 0, lines: Vec::new() };
        let is_line = |line: &&str| !line.is_empty() && !line.starts_with('#');
        for line in text.lines().filter(is_line) {
            let words: Vec<_> = line.split(' ').collect();
            let wrong = || format!("{line:?} is not a line of a plan");
            let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
            let value = number(words.len() - 1);
            match words[0] {
                "seed" => plan.seed = value.ok_or_else(wrong)?,
                "ticks" => plan.ticks = value.ok_or_else(wrong)?,
                "set" if words.len() == 3 => {
                    let at = SETTINGS.iter().position(|setting| setting.name == words[1]);
                    plan.lines.push(Line::Set(at.ok_or_else(wrong)?, value.ok_or_else(wrong)?));
                }
                "at" if words.len() >= 3 => {
                    let numbers: Option<Vec<_>> = (3..words.len()).map(number).collect();
                    let numbers = numbers.ok_or_else(wrong)?;
                    let action = Action::parse(words[2], numbers.into_iter()).ok_or_else(wrong)?;
                    plan.lines.push(Line::At(number(1).ok_or_else(wrong)?, action));
                }
                _ => return Err(wrong()),
            }
        }
        Ok(plan)
    }
}
