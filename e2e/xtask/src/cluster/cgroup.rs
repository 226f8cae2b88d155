//! The cluster's cgroup subtree, which is used to find its processes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// The parent of everything this cluster runs, in every hierarchy.
const TREE: &str = "curve-e2e";
/// The group for a node's daemons, next to the pod groups that kubelet creates.
const SYSTEM: &str = "system";
/// The cluster's share of the processors, in ordinary processes. With the default of one, a build
/// beside it leaves hardly more than the cluster's hundred processes need when they are idle.
const CPU_WEIGHT: u32 = 8;

/// The hierarchies of this machine: one per controller (v1), or the unified one (v2).
#[derive(Debug)]
pub struct Cgroups {
    /// The hierarchies with controllers, which our processes join.
    mounts: Vec<PathBuf>,
    /// A v2 hierarchy without controllers on a hybrid system. runc leaves groups in it too.
    extra: Vec<PathBuf>,
    unified: bool,
}

impl Cgroups {
    pub fn detect() -> Result<Cgroups> {
        let mounts = fs::read_to_string("/proc/mounts").context("read /proc/mounts")?;
        let of_type = |wanted: &str| -> Vec<PathBuf> {
            mounts
                .lines()
                .filter_map(|line| {
                    let mut fields = line.split(' ').skip(1);
                    let path = fields.next()?;
                    (fields.next()? == wanted).then(|| PathBuf::from(path))
                })
                .collect()
        };
        let (v1, v2) = (of_type("cgroup"), of_type("cgroup2"));
        if !v1.is_empty() {
            return Ok(Cgroups { mounts: v1, extra: v2, unified: false });
        }
        if v2.is_empty() {
            bail!("no cgroup hierarchy is mounted: pods cannot run on this machine");
        }
        Ok(Cgroups { mounts: v2.into_iter().take(1).collect(), extra: Vec::new(), unified: true })
    }

    /// The `cgroupRoot` of the kubelet of `member`.
    pub fn kubelet_root(member: &str) -> String {
        format!("/{TREE}/{member}")
    }

    /// Creates the groups of `member` and returns those that its daemons join.
    pub fn create(&self, member: &str) -> Result<Vec<PathBuf>> {
        let mut joined = Vec::new();
        for mount in &self.mounts {
            let mut path = mount.clone();
            for part in [TREE, member, SYSTEM] {
                if self.unified {
                    delegate_controllers(&path);
                }
                let parent = path.clone();
                path.push(part);
                fs::create_dir_all(&path).with_context(|| format!("make {}", path.display()))?;
                // A new v1 cpuset group accepts no process until these are set.
                for file in ["cpuset.cpus", "cpuset.mems"] {
                    if !self.unified && path.join(file).exists() {
                        let value = fs::read(parent.join(file)).context("read the cpuset")?;
                        fs::write(path.join(file), value).context("fill the cpuset")?;
                    }
                }
            }
            for (file, default) in [("cpu.shares", 1024), ("cpu.weight", 100)] {
                let file = mount.join(TREE).join(file);
                if file.exists() {
                    let weight = (CPU_WEIGHT * default).to_string();
                    fs::write(file, weight).context("set the cluster's CPU weight")?;
                }
            }
            joined.push(path);
        }
        Ok(joined)
    }

    /// Every process below `member`, or of the whole cluster.
    pub fn processes(&self, member: Option<&str>) -> BTreeSet<i32> {
        let mut found = BTreeSet::new();
        for top in self.tops(member) {
            walk(&top, &mut |dir| {
                let text = fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
                found.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
            });
        }
        found
    }

    /// Removes the groups, deepest first. Groups that still contain processes remain.
    pub fn remove(&self, member: Option<&str>) {
        for top in self.tops(member) {
            walk(&top, &mut |dir| {
                let _ = fs::remove_dir(dir);
            });
        }
    }

    pub fn leftovers(&self, member: Option<&str>) -> Vec<PathBuf> {
        self.tops(member).into_iter().filter(|top| top.exists()).collect()
    }

    fn tops(&self, member: Option<&str>) -> Vec<PathBuf> {
        self.mounts
            .iter()
            .chain(&self.extra)
            .map(|mount| mount.join(TREE))
            .map(|tree| member.map_or(tree.clone(), |member| tree.join(member)))
            .collect()
    }
}

/// In a v2 hierarchy, children get only the controllers that their parent enables.
fn delegate_controllers(parent: &Path) {
    for controller in ["cpu", "cpuset", "memory", "pids", "io"] {
        let _ = fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}

/// Children before their parent.
fn walk(dir: &Path, visit: &mut dyn FnMut(&Path)) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk(&entry.path(), visit);
        }
    }
    visit(dir);
}
