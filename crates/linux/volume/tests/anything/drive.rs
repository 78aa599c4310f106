//! Any bytes as a volume: an image that they are, and a log of records that they make, with a checksum that is right.
//!
//! Held true: no panic; what is read hangs together and is no more than was allowed; what is then written is read again.
//! Compiled by this crate's test and by the fuzz target `volume`.

use pollux_types::DiskOp;
use pollux_volume::{
    BLOCK_BYTES, Damage, IMAGE_BYTES_MIN, Meta, Payload, Place, ROOT, Reader, Record, Tree, Writer, new_heads,
};

/// Pages that a volume may have.
const PAGES_MAX: u64 = 64;

fn read(image: &[u8]) -> (Tree, Option<Place>, Option<Damage>) {
    let mut reader = Reader::new(image.len() as u64, PAGES_MAX);
    while let Some((offset, len)) = reader.wants() {
        assert!(len > 0, "it would read for ever");
        if let Err(damage) = reader.take(&image[offset as usize..][..len as usize]) {
            let (tree, place) = reader.into_parts();
            assert!(place.is_none(), "a log goes on behind damage: {damage}");
            return (tree, place, Some(damage));
        }
    }
    let (tree, place) = reader.into_parts();
    (tree, place, None)
}

/// Every name leads to a file, and every file has a name.
fn check_tree(tree: &Tree) {
    let names: Vec<u64> = tree.nodes.values().flat_map(|node| node.entries.values().copied()).collect();
    assert!(names.iter().all(|id| tree.nodes.contains_key(id) && *id < tree.next));
    assert!(tree.nodes.keys().all(|id| *id == ROOT || names.contains(id)));
    let pages: usize = tree.nodes.values().map(|node| node.pages.len()).sum();
    assert!(pages as u64 == tree.pages && tree.pages <= PAGES_MAX);
}

fn write(image: &mut [u8], place: Place, payload: Payload) {
    let mut writer = Writer::new(place, 0, 7);
    if !writer.commit(payload) {
        return;
    }
    while let Some((request, op)) = writer.poll_request() {
        if let DiskOp::Write { offset, data } = op {
            image[offset as usize..][..data.len()].copy_from_slice(&data);
        }
        writer.handle_done(request, true);
    }
    assert_eq!(writer.poll_ended(), Some(true));
}

/// The folder without which there is no volume.
fn own_folder(mode: u32) -> Payload {
    let mut payload = Payload::default();
    payload.push(&Record::File { id: ROOT, kept: 0, meta: Meta { mode, ..Meta::default() } });
    payload
}

/// Reads an image; if it is a volume, changes it, and reads it again.
fn look(image: &mut [u8]) {
    let (tree, place, _) = read(image);
    check_tree(&tree);
    let Some(place) = place else { return };
    write(image, place, own_folder(0o40_700));
    let (later, place, damage) = read(image);
    assert_eq!((place.is_some(), damage), (true, None), "a volume that was whole is none any more");
    if let Some(folder) = tree.nodes.get(&ROOT) {
        assert_eq!(later.nodes[&ROOT].entries, folder.entries);
    }
}

/// `bytes`: the image's beginning as they are; or two transactions' records, and which bytes of the image are damaged then.
pub(crate) fn check(bytes: &[u8]) {
    let mut image = new_heads(IMAGE_BYTES_MIN);
    image.resize(IMAGE_BYTES_MIN as usize, 0);
    let mut raw = image.clone();
    let len = bytes.len().min(raw.len());
    raw[..len].copy_from_slice(&bytes[..len]);
    look(&mut raw);
    let Some((&[split, damage], rest)) = bytes.split_first_chunk() else { return };
    let (flips, records) = rest.split_at((damage as usize / 64 * 3).min(rest.len()));
    let (first, second) = records.split_at(records.len() * split as usize / 256);
    let mut begun = own_folder(0o40_755);
    begun.push_bytes(first);
    for payload in [begun, own_folder(0o40_711)].into_iter().chain((!second.is_empty()).then(|| {
        let mut payload = Payload::default();
        payload.push_bytes(second);
        payload
    })) {
        // After damage nobody writes.
        let (tree, Some(place), _) = read(&image) else { break };
        check_tree(&tree);
        write(&mut image, place, payload);
    }
    for flip in flips.chunks_exact(3) {
        // The heads, and where the log begins.
        let at = (usize::from(flip[0]) << 8 | usize::from(flip[1])) % (6 * BLOCK_BYTES as usize);
        image[at] ^= flip[2];
    }
    look(&mut image);
}
