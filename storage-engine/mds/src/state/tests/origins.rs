//! What feature level 3 stores for restores: origins, the limits of snapshots, and retired keys.

use prost::Message;

use super::*;

/// A snapshot with limits and an origin, and a retired key, as fields of a state. Never regenerate it.
const STORED: &str = "\
    4a680a1008080808080808080808080808080808120864617461406f6e6518012080804072250a100707070707\
    07070707070707070707071204646174611a036f6e652001a2100308f403a2101c0a1009090909090909090909\
    0909090909091005180622022f612807a210250a1007070707070707070707070707070707120866696c653a6e\
    65771a0777726170706564";
/// Names the volume 7 `data`, with 500 IOPS. Never regenerate it.
const COMMAND: &str = "\
    a210310a100707070707070707070707070707070712120a10090909090909090909090909090909091a046461\
    7461220308f403";

#[test]
fn the_stored_fields_open_whole() {
    let raw = [ready().encode().to_vec(), hex::decode(STORED).unwrap()].concat();
    let state = State::decode(&raw).unwrap();
    assert_eq!(State::decode(&state.encode()).unwrap(), state);
    let snapshot = &state.volumes[&volume(8)];
    assert_eq!(snapshot.snapshot().unwrap().limits.unwrap().iops, 500);
    let origin = &snapshot.origins[0];
    assert_eq!(
        (origin.restored_unix_ms, origin.directory, &*origin.path, origin.session),
        (5, 6, "/a", 7)
    );
    assert_eq!(state.retired_keys[0].master_key, "file:new");
}

#[test]
fn only_a_staging_volume_is_renamed_and_only_to_a_free_name() {
    let record = || log::Command::decode(&hex::decode(COMMAND).unwrap()[..]).unwrap().kind.unwrap();
    assert_eq!(refusal(&mut with_volume(), record()).0, Reason::Invalid);
    let mut state = ready();
    apply(&mut state, create("restoring-00000000000000a1", 7, GIB)).unwrap();
    let mut taken = state.clone();
    apply(&mut taken, create("data", 8, GIB)).unwrap();
    assert_eq!(refusal(&mut taken, record()).0, Reason::AlreadyExists);
    apply(&mut state, record()).unwrap();
    for (state, is_deleted) in [(&mut taken, true), (&mut state, false)] {
        apply(state, Kind::DeleteStagingVolume(volume(7).to_wire())).unwrap();
        assert_eq!(state.volumes[&volume(7)].deleting, is_deleted);
    }
    let (id, renamed) = state.volumes.by_name("data").unwrap();
    assert_eq!((id, renamed.limits.iops), (volume(7), 500));
    assert_eq!(renamed.origins[0].source_id, volume(9).to_wire());
}
