//! What `rm` moves to the trash, and what a restore brings back.

use anyhow::Result;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground};

const LATEST_REMOVAL: &str = r#"
    tree() { (cd $1; find . -printf '%p %y %m %l\n' | sort); }
    mkdir -p a/p/gone; echo earlier >a/p/old; rm -r a/p
    mkdir -p a/p/{sub,empty}; echo data | tee a/p/{db,sub/file}; ln -s sub a/p/link; ln a/p/db a/p/alias
    python3 -c 'import os; os.setxattr("a/p/sub", "user.note", b"kept")
open("a/p/journal", "w").close(); os.remove("a/p/journal")'
    before=$(tree a/p); rm a/p/alias; rm b/p/sub/file; sleep 2.1; rm -r a/p
    holds '.restored == 4 and .left == 2' fs trash restore data /p; test "$(tree b/p)" = "$before"
    test b/p/db -ef b/p/alias; python3 -c 'import os; os.getxattr("b/p/sub", "user.note")'
    holds '.restored == 1' fs trash restore data /p --since 1h; grep -qx earlier b/p/old
    refused 'no removal to undo' $CURVE fs trash restore data /p
    holds '.restored == 1' fs trash restore data /p --all; test -e b/p/journal
    echo stale >a/p/db-wal; rm a/p/db-wal
    $CURVE fs trash restore data /p || true; test ! -e b/p/db-wal
    $CURVE fs trash restore data /p/db-wal
"#;

const QUOTAS: &str = r#"
    mkdir -p a/t/q; $CURVE fs quota data /t/q --size 64Mi
    mkdir a/t/q/{inner,unused}; for at in inner unused; do $CURVE fs quota data /t/q/$at --files 9; done
    echo data | tee a/t/{file,q/file,q/old,q/inner/file}
    before=$(find a/t | sort); rm b/t/q/old; rm -r a/t
    holds 'map(.path) == ["/t/file", "/t/q/file", "/t/q/inner/file", "/t/q/old"]' fs trash list data /t
    mkdir -p a/t/q; refused 'paths are in use' $CURVE fs trash restore data /t/q/file
    mv a/t a/other
    $CURVE fs trash restore data /t
    test "$(find a/t | sort)" = "$before"
    holds '.bytes_max == 67108864' fs quota data /t/q; holds '.files_max == 9' fs quota data /t/q/unused
    rm -r a/t/q/.curve-trash; holds '. == []' fs trash list data /t
    rm -r a/t/q; rm -r a/.curve-trash; holds '. == []' fs trash list data

    # The records of removed directories leave the slack of a limit on files to the removed files.
    mkdir a/n; $CURVE fs quota data /n --files 2; mkdir a/n/{1,2}; rmdir a/n/1
    holds '.files <= 2' fs quota data /n

    # A command that empties the root does not find its trash.
    touch a/last; mkdir a/u; $CURVE fs quota data /u --files 9; echo kept >a/u/file
    find a -mindepth 1 -delete; test -z "$(ls -A a)"
    $CURVE fs trash restore data /last; $CURVE fs trash restore data /u; grep -qx kept a/u/file
"#;

const LINKS_AND_OPEN_FILES: &str = r#"
    mkdir a/l; $CURVE fs quota data /l --size 64Mi
    used() { holds ".[0].bytes == $1" fs du data /l; }
    # Removing the other link changes the ctime of the first version.
    echo 1 >a/l/file; ln a/l/file a/l/other; rm a/l/file; echo 2 >a/l/file; rm a/l/file; touch a/l/other
    $CURVE fs trash restore data /l/file; grep -qx 2 a/l/file
    python3 -c 'import os; [(os.link("a/l/file", "a/l/lock"), os.remove("a/l/lock")) for _ in range(12)]'
    holds 'length <= 8' fs trash list data /l/lock; used 4

    truncate -s 9M a/l/sparse; echo end >>a/l/sparse; before=$(stat -c '%i %s %b %y' a/l/sparse)
    ln -s nowhere a/l/dangling; rm a/l/{sparse,dangling}
    $CURVE fs trash restore data /l/sparse; $CURVE fs trash restore data /l/dangling
    test "$(stat -c '%i %s %b %y' b/l/sparse) $(readlink b/l/dangling)" = "$before nowhere"

    exec 3>a/l/open 4<a/l/open; echo one >&3; rm a/l/{open,sparse}; echo two >&3; exec 3>&-
    holds 'map(.bytes) == [8]' fs trash list data /l/open
    $CURVE fs trash empty data; soon used 4
    test "$(cat a/l/{file,other} - <&4 | xargs)" = '2 1 one two'; exec 4<&-
    $CURVE fs check data
"#;

/// The purge goes by the names of the batches.
const WRONG_CLOCK: &str = r#"
    cc -shared -fPIC -o ahead.so -x c - <<<'#include <sys/syscall.h>
        #include <time.h>
        #include <unistd.h>
        int clock_gettime(clockid_t clock, struct timespec *time) {
            int result = syscall(SYS_clock_gettime, clock, time);
            if (clock == CLOCK_REALTIME) time->tv_sec += 3 * 86400;
            return result;
        }'
    mkdir c; LD_PRELOAD=$PWD/ahead.so $CURVE fs mount data c --background --log-file c.log
    trap '$CURVE fs umount c' EXIT
    mkdir a/z; $CURVE fs quota data /z --files 9; touch a/z/file; rm c/z/file
    test "$(ls a/z/.curve-trash)" \< $(date -ud tomorrow +%FT%H)
"#;

#[test]
fn a_restore_undoes_the_latest_removal_with_quotas_and_links() -> Result<()> {
    let directory = Directory::create("trash")?;
    let playground = Playground::start_with_bucket(&directory)?;
    directory.bash("$CURVE fs create data --pool default; $CURVE fs trash set data --on-delete")?;
    let [a, b] = ["a", "b"].map(|at| Mount::new(&playground, "data", directory.path.join(at)));
    let mounts = [a?, b?];
    for script in [LATEST_REMOVAL, QUOTAS, LINKS_AND_OPEN_FILES, WRONG_CLOCK] {
        directory.bash(script)?;
    }
    mounts.into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}
