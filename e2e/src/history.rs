//! A linearizability checker for histories of namespace operations: each call must appear to take
//! effect atomically between its invocation and its response. The module does no IO; tests record
//! the histories.
//!
//! The search is that of Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), as
//! refined by Lowe, "Testing for Linearizability" (2017): a call is linearized only when a response
//! requires it, and visited states are memoized. Few states survive each response, so histories may
//! be long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// A failure report includes the operations that ended this long before the failing one began.
const SHOWN_BEFORE: Duration = Duration::from_millis(20);

/// A path relative to the root of the file system.
pub type Name = &'static str;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    LookUp(Name),
    /// With `O_EXCL`.
    Create(Name),
    Unlink(Name),
    Rename(Name, Name),
    RenameNoReplace(Name, Name),
    Link(Name, Name),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The inode number that was found or created.
    Inode(u64),
    Done,
    /// `ENOENT`.
    Missing,
    /// `EEXIST`.
    Exists,
    /// Any other error. The outcome is indeterminate: the call may take effect at any time after
    /// its invocation, or never.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// Index of the mount that the call went through.
    pub mount: usize,
    pub call: Call,
    pub answer: Answer,
    pub began: Instant,
    pub ended: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum File {
    Number(u64),
    /// Created by the operation with this index, which returned no inode number.
    CreatedBy(usize),
}

type Names = BTreeMap<Name, File>;

/// The effect that an operation must still have to justify its response.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// The name resolves to this file, or does not exist.
    Find(Name, Option<File>),
    FindAny(Name),
    Create(Name, File),
    Unlink(Name),
    Rename(Name, Name),
    RenameNoReplace(Name, Name),
    Link(Name, Name),
    /// The second step of a link, after the source name was resolved.
    AddName(Name, File),
    /// The second step of a no-op rename: the target resolves to the same file as the source.
    Keep(Name, File),
    /// The response is impossible for this call.
    Never,
}

/// One possible state after the responses so far.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    names: Names,
    /// Remaining steps of invoked operations, by index in the history.
    pending: BTreeMap<usize, Step>,
}

impl Operation {
    /// `None` if the response does not constrain the state.
    fn step(&self, index: usize) -> Option<Step> {
        use Answer::{Done, Exists, Inode, Missing, Unknown};
        use Call::{Create, Link, LookUp, Rename, RenameNoReplace, Unlink};
        Some(match (self.call, self.answer) {
            // The kernel resolves the source before it requests the link. If that file has lost its
            // last name by then, the result is `ENOENT` even if another file now has the name.
            (LookUp(_), Unknown) | (Link(..), Missing) => return None,
            (LookUp(name), Inode(number)) => Step::Find(name, Some(File::Number(number))),
            (LookUp(name) | Unlink(name), Missing) => Step::Find(name, None),
            (Rename(from, _) | RenameNoReplace(from, _), Missing) => Step::Find(from, None),
            (Create(name), Exists) => Step::FindAny(name),
            (RenameNoReplace(_, to) | Link(_, to), Exists) => Step::FindAny(to),
            (Create(name), Inode(number)) => Step::Create(name, File::Number(number)),
            (Create(name), Unknown) => Step::Create(name, File::CreatedBy(index)),
            (Unlink(name), Done | Unknown) => Step::Unlink(name),
            (Rename(from, to), Done | Unknown) => Step::Rename(from, to),
            (RenameNoReplace(from, to), Done | Unknown) => Step::RenameNoReplace(from, to),
            (Link(from, to), Done | Unknown) => Step::Link(from, to),
            _ => Step::Never,
        })
    }
}

impl Step {
    /// Whether this is a read-only step that `names` satisfies.
    fn is_found(self, names: &Names) -> bool {
        match self {
            Self::Find(name, file) => match (names.get(name).copied(), file) {
                (Some(File::CreatedBy(_)), Some(_)) => true,
                (found, file) => found == file,
            },
            Self::FindAny(name) => names.contains_key(name),
            Self::Keep(name, file) => names.get(name) == Some(&file),
            _ => false,
        }
    }

    /// False if the step can never succeed: a file that has lost its last name cannot be relinked.
    fn is_possible(self, names: &Names) -> bool {
        match self {
            Self::AddName(_, file) | Self::Keep(_, file) => {
                names.values().any(|other| *other == file)
            }
            _ => true,
        }
    }

    /// The possible resulting namespaces, each with the step that remains. The kernel executes some
    /// calls in two steps.
    fn ways(self, names: &Names) -> Vec<(Names, Option<Self>)> {
        let file = |name: Name| names.get(name).copied();
        let change = |removed: Option<Name>, added: Option<(Name, File)>| {
            let mut names = names.clone();
            names.retain(|name, _| Some(*name) != removed);
            names.extend(added);
            (names, None)
        };
        match self {
            Self::Create(name, created) if file(name).is_none() => {
                vec![change(None, Some((name, created)))]
            }
            Self::Unlink(name) if file(name).is_some() => vec![change(Some(name), None)],
            Self::Rename(from, to) => {
                let Some(moved) = file(from) else { return Vec::new() };
                // The kernel resolves the two names separately. If both resolve to the same file,
                // the rename is a no-op: the file has two links, or another mount has just renamed
                // it.
                let mut ways = vec![(names.clone(), Some(Self::Keep(to, moved)))];
                if file(to) != Some(moved) {
                    ways.push(change(Some(from), Some((to, moved))));
                }
                ways
            }
            Self::RenameNoReplace(from, to) if file(to).is_none() => {
                let moved = file(from).map(|moved| change(Some(from), Some((to, moved))));
                moved.into_iter().collect()
            }
            Self::Link(from, to) => {
                let found = file(from).map(|found| (names.clone(), Some(Self::AddName(to, found))));
                found.into_iter().collect()
            }
            Self::AddName(name, found)
                if file(name).is_none() && names.values().any(|other| *other == found) =>
            {
                vec![change(None, Some((name, found)))]
            }
            _ => Vec::new(),
        }
    }
}

impl State {
    /// Completes the read-only steps that the namespace satisfies. Deferring them cannot help.
    fn settle(mut self) -> Self {
        let names = &self.names;
        self.pending.retain(|_, step| !step.is_found(names));
        self
    }

    fn begin(mut self, index: usize, step: Step) -> Self {
        self.pending.insert(index, step);
        self.settle()
    }

    /// The states reachable by one step of one pending operation.
    fn successors(&self) -> Vec<Self> {
        let mut successors = Vec::new();
        for (index, step) in &self.pending {
            for (names, left) in step.ways(&self.names) {
                let mut pending = self.pending.clone();
                pending.remove(index);
                pending.extend(left.map(|left| (*index, left)));
                let successor = Self { names, pending }.settle();
                // Without this pruning, a long-running call would add a state for every file that
                // existed while it ran.
                if successor.pending.values().all(|step| step.is_possible(&successor.names)) {
                    successors.push(successor);
                }
            }
        }
        successors
    }
}

/// The reachable states in which operation `index` is complete, possibly after other pending ones.
fn done(states: &BTreeSet<State>, index: usize) -> BTreeSet<State> {
    let (mut seen, mut done) = (states.clone(), BTreeSet::new());
    let mut left: Vec<State> = states.iter().cloned().collect();
    while let Some(state) = left.pop() {
        if state.pending.contains_key(&index) {
            let successors = state.successors().into_iter();
            left.extend(successors.filter(|successor| seen.insert(successor.clone())));
        } else {
            done.insert(state);
        }
    }
    done
}

/// Fails at the first response that cannot be linearized. The namespace must be empty when the
/// history begins.
pub fn check(history: &[Operation]) -> Result<()> {
    let moments = |(index, operation): (usize, &Operation)| {
        [(operation.began, false, index), (operation.ended, true, index)]
    };
    // At equal timestamps invocations sort first, so such operations count as concurrent.
    let mut moments: Vec<_> = history.iter().enumerate().flat_map(moments).collect();
    moments.sort_unstable();
    let mut states = BTreeSet::from([State::default()]);
    for (_, is_answer, index) in moments {
        let operation = &history[index];
        let Some(step) = operation.step(index) else { continue };
        if !is_answer {
            states = states.into_iter().map(|state| state.begin(index, step)).collect();
        } else if operation.answer != Answer::Unknown {
            let next = done(&states, index);
            ensure!(!next.is_empty(), "{}", describe(history, operation, &states));
            states = next;
        }
    }
    Ok(())
}

/// Reports the failing operation, concurrent and recent operations, and the possible namespaces.
fn describe(history: &[Operation], wrong: &Operation, states: &BTreeSet<State>) -> String {
    let is_near = |other: &&Operation| {
        let may_come = other.answer == Answer::Unknown;
        other.began <= wrong.ended && (may_come || other.ended + SHOWN_BEFORE >= wrong.began)
    };
    let mut near: Vec<&Operation> = history.iter().filter(is_near).collect();
    near.sort_by_key(|operation| operation.began);
    let first = near.first().map_or(wrong.began, |operation| operation.began);
    let show = |operation: &Operation| {
        let Operation { mount, call, answer, began, ended } = *operation;
        let (began, ended) = (began - first, ended - first);
        format!("{began:?} to {ended:?}, mount {mount}: {call:?}: {answer:?}")
    };
    let near: Vec<String> = near.into_iter().map(show).collect();
    let mut names: Vec<String> = states.iter().map(|state| format!("{:?}", state.names)).collect();
    names.dedup();
    format!(
        "response is not linearizable:\n{}\nnearby operations:\n{}\npossible namespaces:\n{}",
        show(wrong),
        near.join("\n"),
        names.join("\n")
    )
}
