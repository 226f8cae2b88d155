//! The commands for snapshots, clones, rollbacks and stripes.

use anyhow::Result;
use curve_e2e::playground::{Directory, Playground};

/// `io VOLUME COMMAND…` exports a volume or a snapshot, and runs qemu-io commands on it.
pub const IO: &str = r#"
    io() {
      local name=$1 status=0 commands=() read_only=; shift
      for command; do commands+=(-c "$command"); done
      if [[ $name = *@* ]]; then read_only=--read-only; fi
      $CURVE volume export $name --nbd unix:$PWD/nbd $read_only >/dev/null & soon test -S nbd
      qemu-io -f raw -d unmap $read_only "${commands[@]}" "nbd+unix:///$name?socket=nbd" || status=$?
      kill $!; wait $!; return $status
    }
"#;

const DATA: &str = r#"
    create() { $CURVE volume create data --size 16Mi --stripe-unit "$@"; }
    refused 'a power of two from 64Ki to 4Mi' create 100Ki
    create 64Ki -o json | jq -e '.stripe_unit == 65536'
    refused 'stripe unit 64 KiB' create 1Mi

    io data 'write -P 1 0 1M' 'write -P 2 8M 4k'
    $CURVE volume snapshot create data@one
    io data 'write -P 3 0 512' 'discard 8M 4k'
    io data@one 'read -P 1 0 1M' 'read -P 2 8M 4k'
    $CURVE volume snapshot create data@two
    changes() { holds "map([.offset, .length]) == $1" volume snapshot changes "${@:2}"; }
    changes '[[0, 4096], [8388608, 4096]]' data@two --since data@one
    changes '[[0, 1048576], [8388608, 4096]]' data@one

    clone='volume create copy --from data@one --size 24Mi'
    $CURVE $clone; holds '.size == 25165824' $clone
    io copy 'read -P 1 0 1M'
    refused 'has been used' $CURVE $clone
    $CURVE volume rollback data@one
    io data 'read -P 1 0 1M' 'read -P 2 8M 4k'
"#;

const NAMES: &str = r#"
    $CURVE volume create db --size 16Mi; $CURVE volume create wal --size 16Mi
    $CURVE volume snapshot create db@n wal@n
    refused '"db@n" exists already' $CURVE volume snapshot create db@n wal@n
    $CURVE volume snapshot create db@n wal@n --if-not-exists
    holds 'map(.name) == ["db@n", "wal@n"] and .[0].ready and .[0].volume == "db"' volume snapshot list
    holds 'length == 1' volume snapshot list wal
    $CURVE volume list >listed; grep SNAPSHOTS listed; test -z "$(grep db@n listed)"
    $CURVE volume show db | grep -F 'snapshots    db@n'

    refused 'use it read-only, or create a volume from it' $CURVE volume export db@n --nbd unix:$PWD/nbd
    refused 'curve volume snapshot delete db@n' $CURVE volume delete db@n
    refused 'expected VOLUME@SNAPSHOT' $CURVE volume snapshot delete db
    refused 'cannot be resized' $CURVE volume resize db@n --size 32Mi
    refused 'at least 16 MiB' $CURVE volume create x --from db@n --size 1Mi
    refused --size $CURVE volume create x
    refused 'volume "no" does not exist' $CURVE volume snapshot create no@n
    $CURVE volume snapshot delete db@n; $CURVE volume snapshot delete db@n
"#;

#[test]
fn snapshots_are_taken_compared_cloned_and_rolled_back_on_command() -> Result<()> {
    let directory = Directory::create("snapshots")?;
    let playground = Playground::start(&directory, &["--device-size", "256Mi", "--mds", "1"])?;
    directory.bash(&[IO, NAMES, DATA].concat())?;
    playground.stop()
}
