//! Budgets for the Raft commits and metaserver queries of common workloads.

use anyhow::Result;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::traffic::Traffic;

/// 41 directories with three files in each but the top one.
const ARCHIVE: &str = "
mkdir -p tree/{1..40}; for d in tree/*; do echo data | tee $d/{a,b,c}; done
tar -cf tree.tar tree
";
const RENAME_ALL: &str =
    r#"python3 -c 'import os; [os.rename(name, name + "x") for name in os.listdir()]'"#;

/// Both scripts run in a new directory of the mount, and only `work` is counted.
struct Budget {
    mount: &'static str,
    setup: &'static str,
    work: &'static str,
    commits: f64,
    queries: f64,
}

const BUDGETS: [Budget; 6] = [
    // Two commits for each file, and five for each directory.
    Budget {
        mount: "default",
        setup: "",
        work: "tar -xf ../../tree.tar",
        commits: 520.0,
        queries: 60.0,
    },
    Budget { mount: "default", setup: "", work: "mkdir {1..200}", commits: 220.0, queries: 100.0 },
    Budget {
        mount: "default",
        setup: "mkdir {1..200}",
        work: RENAME_ALL,
        commits: 220.0,
        queries: 60.0,
    },
    Budget {
        mount: "default",
        setup: "",
        work: "for n in {1..200}; do echo $n >>log; done",
        commits: 220.0,
        queries: 60.0,
    },
    // The mount keeps its cache, but returns the unused delegations.
    Budget {
        mount: "writeback",
        setup: "mkdir {1..200}; for _ in {1..4}; do sleep 1; stat .; done",
        work: RENAME_ALL,
        commits: 50.0,
        queries: 60.0,
    },
    // The idle mount has dropped its cache, so one query lists each directory.
    Budget {
        mount: "writeback",
        setup: "tar -xf ../../tree.tar; sleep 7",
        work: "rm -r tree",
        commits: 50.0,
        queries: 100.0,
    },
];

fn check(playground: &Playground, directory: &Directory, number: usize) -> Result<()> {
    let Budget { mount, setup, work, commits, queries } = BUDGETS[number];
    let at = format!("{mount}/{number}");
    directory.bash(&format!("mkdir {at}; cd {at}\n{setup}\nsync ."))?;
    Traffic { commits, queries }.suffices(
        directory,
        playground,
        &format!("cd {at}; {work}; sync ."),
    )
}

#[test]
fn name_changes_stay_within_their_budgets() -> Result<()> {
    let directory = Directory::create("round-trips")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let mount = |at, options| {
        Mount::with_options(&playground, "data", directory.path.join(at), &["--options", options])
    };
    let mounts = [mount("default", "rw")?, mount("writeback", "writeback,actimeo=1")?];
    directory.bash(ARCHIVE)?;
    (0..BUDGETS.len()).try_for_each(|number| check(&playground, &directory, number))?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
