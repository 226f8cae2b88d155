//! What keeps one directory with a quota from filling the records disk.

use curve_api::file::mutation;
use curve_api::proto::{LinkFile, MakeFile, Mutation, SetQuota, SetXattr, mutation::Kind};
use curve_metaserver::{Errno, Growth, mark_for_level};
use curve_types::{Ino, VolumeId};

use super::memory::Memory;

const HEADROOM: u64 = 1 << 20;

fn claim(memory: &mut Memory, name: &str, inodes_max: u64) -> Ino {
    let ino = memory.make(Ino::ROOT, name, libc::S_IFDIR).expect("made");
    let limits = SetQuota { ino: ino.0, bytes_max: 1 << 40, inodes_max };
    memory.change(Kind::SetQuota(limits)).expect("it is empty");
    ino
}

fn make(Ino(parent): Ino, name: String, mode: u32, target_len: usize) -> Kind {
    let (name, target) = (name.into(), vec![b'x'; target_len].into());
    Kind::Make(MakeFile { parent, name, mode, target, ..MakeFile::default() })
}

#[test]
fn a_runaway_directory_leaves_the_headroom_to_the_others() {
    type Grow = fn(Ino, Ino, String) -> Kind;
    let ways: [(u64, Grow); 5] = [
        (400, |top, _, name| make(top, name, libc::S_IFREG, 0)),
        (400, |top, _, name| make(top, name, libc::S_IFDIR, 0)),
        (4400, |top, _, name| make(top, name, libc::S_IFLNK, 4000)),
        (64, |Ino(new_parent), Ino(ino), name| {
            Kind::Link(LinkFile { ino, new_parent, new_name: name.into() })
        }),
        (8000, |top, _, name| {
            let ino = top.0 + 2 + name.parse::<u64>().expect("a number");
            let (name, value) = ("user.a".into(), vec![0; 8000].into());
            Kind::SetXattr(SetXattr { ino, name, value, is_charged: true, ..SetXattr::default() })
        }),
    ];
    for (bytes, grow) in ways {
        let (mut memory, mut growth, id) = (Memory::new(), Growth::default(), VolumeId::random());
        let [other, runaway] = ["other", "runaway"].map(|name| claim(&mut memory, name, 0));
        let make_file = |n| memory.make(runaway, &format!("old{n}"), libc::S_IFREG).expect("made");
        let files = Vec::from_iter((0..50).map(make_file));
        let mut attempt = |kind: Kind| {
            let typed = mutation::Mutation::from(Mutation::from(kind.clone()));
            growth.admit(id, &memory, &typed.kind, HEADROOM) && memory.change(kind).is_ok()
        };
        let admitted = (0..HEADROOM / bytes)
            .take_while(|number| attempt(grow(runaway, files[0], number.to_string())))
            .count() as u64;
        assert!(
            (HEADROOM / 5..HEADROOM / 3).contains(&(admitted * bytes)),
            "{admitted} of {bytes}"
        );
        assert!(attempt(make(other, "new".to_owned(), libc::S_IFREG, 0)));
    }
}

#[test]
fn from_level_3_an_inode_quota_with_ample_room_allows_delegations() {
    let mut memory = Memory::new();
    for (inodes_max, level, expected) in
        [(8192, 2, Err(Errno::EOPNOTSUPP)), (8192, 3, Ok(())), (4000, 3, Err(Errno::EOPNOTSUPP))]
    {
        let ino = claim(&mut memory, &format!("{inodes_max}-{level}"), inodes_max);
        let mut delegate = mutation::Mutation::new(mutation::Kind::Delegate(ino));
        mark_for_level(&mut delegate, level);
        assert_eq!(memory.change(delegate).map(drop), expected, "{inodes_max} at level {level}");
    }
}
