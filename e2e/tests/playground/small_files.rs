//! Inline data, the `writeback` mount option, and uploads in the background.

use anyhow::{Result, ensure};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::traffic::{Traffic, metaserver_sums};
use curve_e2e::wait;

const ARCHIVE: &str = r#"
mkdir -p tree/d; for n in {1..200}; do head -c $((n * 150)) /dev/urandom >tree/d/$n; done
tar -cf tree.tar --owner 7 --group 8 --mode 2751 --mtime 2020-01-01 tree
"#;

/// Mount `w` has the option. The others must see each change as soon as it has returned.
const COHERENCE: &str = r#"
for m in a w; do
  mkdir -p $m/new-$m/d; touch $m/new-$m/d/{1..5}
  exec 7>$m/new-$m/d/f; echo data >&7; chmod 600 $m/new-$m/d/f; ln $m/new-$m/d/f $m/link-$m
  stat b/link-$m; chmod 640 $m/new-$m/d/f; [ $(stat -c %a b/link-$m) = 640 ]; exec 7>&-
done
set +x
for n in {1..3000}; do
  printf '%050d\n' $n >>w/log
  case $n in
    100) [ $(ls -l w | awk '$9 == "log" {print $5}') = 5100 ]; cp w/log w/copy;;
    2000) [ $(wc -l <b/log) = 2000 ]; echo other >>b/log;;
  esac
done
{ seq -f %050g 2000; echo other; seq -f %050g 2001 3000; } | cmp - b/log
seq -f %050g 100 | cmp - b/copy
"#;

/// Mid-sized files, in a directory that becomes delegated.
const MID_SIZED: &str = r#"
mkdir mid; for n in {1..8}; do head -c $((n * 40000)) /dev/urandom >mid/$n; done
tar -cf mid.tar --owner 7 --group 8 --mode 751 --mtime 2020-01-01 -C mid .
"#;

/// Runs while no upload can finish. The other mount must wait for the data. Prints the directory.
///
/// This needs a delegation, and so an unbroken lease. Without one, the calls wait for the uploads.
const WITHOUT_UPLOADS: &str = r#"
queued=queued-$$; mkdir w/$queued; touch w/$queued/empty-{1..5}
timeout -s KILL 10 tar -xf mid.tar -C w/$queued &>/dev/null
timeout -s KILL 10 stat -c '%s %u %a' w/$queued/8 &>shown; grep -qx '320000 7 751' shown
status=0; timeout -s KILL 1 stat b/$queued/8 &>/dev/null || status=$?; [ $status = 137 ]
printf $queued
"#;

fn inline_bytes(playground: &Playground) -> Result<f64> {
    let [sum] = metaserver_sums(playground, ["curve_metaserver_inline_bytes"])?;
    Ok(sum)
}

#[test]
fn small_files_need_no_blocks_and_other_mounts_see_them_whole() -> Result<()> {
    let directory = Directory::create("small-files")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let mount = |at, options| {
        Mount::with_options(&playground, "data", directory.path.join(at), &["--options", options])
    };
    let mounts = [mount("a", "rw")?, mount("b", "noatime")?, mount("w", "writeback")?];
    directory.bash(ARCHIVE)?;
    // Two commits for each of the 200 files, or a few batches.
    for (at, commits) in [("a", 440.0), ("w", 40.0)] {
        let extract = format!("mkdir {at}/{at}; tar -xf tree.tar -C {at}/{at}");
        Traffic { commits, queries: 60.0 }.suffices(&directory, &playground, &extract)?;
        let read = format!("grep -rc . b/{at}");
        Traffic { commits: 40.0, queries: 80.0 }.suffices(&directory, &playground, &read)?;
        directory.bash(&format!("tar -df tree.tar -C b/{at}"))?;
    }
    ensure!(inline_bytes(&playground)? > 15e6);
    directory.bash(COHERENCE)?;

    directory.bash(MID_SIZED)?;
    let queued = wait::until("an extraction under one lease", || {
        let frozen = playground.freeze_child("s3");
        let extracted = frozen.and_then(|_frozen| directory.bash(WITHOUT_UPLOADS));
        extracted.map_err(|error| format!("{error:#}"))
    })?;
    directory.bash(&format!("tar -df mid.tar -C b/{queued}; tar -df mid.tar -C w/{queued}"))?;

    // More than one write buffer is accepted while no upload can finish.
    let frozen = playground.freeze_child("s3")?;
    let (mut file, data) =
        (std::fs::File::create(mounts[0].at.join("large"))?, b"0123456".repeat(4 << 20));
    std::io::Write::write_all(&mut file, &data)?;
    drop((frozen, file));
    ensure!(std::fs::read(mounts[1].at.join("large"))? == data);
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

#[test]
#[ignore = "long: fills a partition with inline data"]
fn inline_data_is_bounded_and_cold_files_are_packed() -> Result<()> {
    let directory = Directory::create("packing")?;
    let playground = Playground::start_with_bucket(&directory)?;
    playground.curve(&["fs", "create", "data"])?;
    let mount = Mount::with_options(
        &playground,
        "data",
        directory.path.join("w"),
        &["--options", "writeback"],
    )?;
    directory.bash("mkdir w/d; head -c 200M /dev/urandom >all; split -a 3 -b 32k all w/d/")?;
    let mebibytes = || inline_bytes(&playground).map(|sum| (sum as u64 / 3) >> 20);
    ensure!(mebibytes()? < 170, "{:?} MiB", mebibytes());
    wait::until("the packing", || match mebibytes() {
        Ok(60..=64) => Ok(()),
        other => Err(format!("{other:?} MiB")),
    })?;
    mount.unmount()?;
    let mount = Mount::new(&playground, "data", directory.path.join("b"))?;
    directory.bash("LC_ALL=C; cat b/d/* | cmp - all; $CURVE fs check data")?;
    mount.unmount()?;
    playground.stop()
}
