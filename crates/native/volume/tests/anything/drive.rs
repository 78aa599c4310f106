//! Fuzz harness that uses arbitrary bytes both as a raw image and as records in a correctly checksummed log.
//!
//! It checks that nothing panics, that the resulting tree is consistent, and that
//! later writes can be read back. This crate's tests and the `volume` fuzz target share it.

use pollux_types::DiskOp;
use pollux_volume::{
    BLOCK_BYTES, CAPACITY_BYTES, Corruption, FileMetadata, Geometry, LogPosition, ROOT, Record, Transaction,
    VolumeReader, VolumeTree, VolumeWriter, WriterState,
};

pub(crate) fn new_image() -> Vec<u8> {
    let geometry = Geometry::new(*CAPACITY_BYTES.start()).expect("the capacity is valid");
    let mut image = geometry.initial_superblocks();
    image.resize(geometry.image_bytes as usize, 0);
    image
}

fn read_image(image: &[u8]) -> (VolumeTree, Option<LogPosition>, Option<Corruption>) {
    let geometry = Geometry::from_superblocks(&image[..image.len().min(2 * BLOCK_BYTES as usize)]);
    assert!(geometry.is_none_or(|geometry| CAPACITY_BYTES.contains(&geometry.capacity)));
    let mut reader = VolumeReader::new(image.len() as u64);
    while let Some((offset, len)) = reader.next_read() {
        assert!(len > 0, "an empty read would loop forever");
        if let Err(corruption) = reader.feed(&image[offset as usize..][..len as usize]) {
            let (tree, position) = reader.into_parts();
            assert!(position.is_none(), "log position returned despite corruption: {corruption}");
            return (tree, position, Some(corruption));
        }
    }
    let (tree, position) = reader.into_parts();
    assert!(position.is_none() || geometry.is_some(), "a readable image has a geometry");
    (tree, position, None)
}

/// Asserts that no entry dangles and no inode is orphaned.
fn check_tree(tree: &VolumeTree) {
    let linked_ids: Vec<u64> = tree.nodes.values().flat_map(|node| node.entries().ids()).collect();
    assert!(linked_ids.iter().all(|id| tree.nodes.contains_key(id) && *id < tree.next_id));
    assert!(tree.nodes.keys().all(|id| id == ROOT || linked_ids.contains(&id)));
}

fn commit_transaction(image: &mut [u8], position: LogPosition, transaction: Transaction) {
    let mut run_job = |writer: &mut VolumeWriter| {
        while let Some(op) = writer.poll_request(0) {
            match op {
                DiskOp::Write { offset, data } => image[offset as usize..][..data.len()].copy_from_slice(&data),
                DiskOp::Zero { offset, len, .. } => image[offset as usize..][..len as usize].fill(0),
                _ => {}
            }
            writer.handle_completion(0, true);
        }
        assert_eq!(writer.state(), WriterState::Idle);
    };
    let mut writer = VolumeWriter::new(position, 7);
    run_job(&mut writer);
    if !writer.needs_compaction(&transaction, 0) {
        writer.commit(transaction, Vec::new());
        run_job(&mut writer);
    }
}

/// Returns a transaction that creates or updates the root directory.
fn root_transaction(mode: u32) -> Transaction {
    let mut transaction = Transaction::default();
    transaction.push(&Record::File { id: ROOT, kept: 0, meta: FileMetadata { mode, ..FileMetadata::default() } });
    transaction
}

/// Reads an image and, if it is valid, commits a change and reads it again.
fn check_round_trip(image: &mut [u8]) {
    let (tree, position, _) = read_image(image);
    check_tree(&tree);
    let Some(position) = position else { return };
    commit_transaction(image, position, root_transaction(0o40_700));
    let (reread, position, corruption) = read_image(image);
    assert_eq!((position.is_some(), corruption), (true, None), "a commit corrupted a valid volume");
    if let Some(directory) = tree.nodes.get(&ROOT) {
        assert!(reread.nodes[&ROOT].entries().iter().eq(directory.entries()));
    }
}

/// Uses `bytes` first as the start of a raw image, then as the records of two transactions plus a list of
/// bytes to corrupt.
pub(crate) fn check(bytes: &[u8]) {
    let mut image = new_image();
    let mut raw = image.clone();
    let len = bytes.len().min(raw.len());
    raw[..len].copy_from_slice(&bytes[..len]);
    check_round_trip(&mut raw);
    let Some((&[split, corruption], rest)) = bytes.split_first_chunk() else { return };
    let (flips, records) = rest.split_at((corruption as usize / 64 * 3).min(rest.len()));
    let (first, second) = records.split_at(records.len() * split as usize / 256);
    let mut initial = root_transaction(0o40_755);
    initial.push_bytes(first);
    for transaction in [initial, root_transaction(0o40_711)].into_iter().chain((!second.is_empty()).then(|| {
        let mut transaction = Transaction::default();
        transaction.push_bytes(second);
        transaction
    })) {
        // A corrupt volume is never written.
        let (tree, Some(position), _) = read_image(&image) else { break };
        check_tree(&tree);
        commit_transaction(&mut image, position, transaction);
    }
    for flip in flips.chunks_exact(3) {
        // Target the superblocks and the start of the log.
        let at = (usize::from(flip[0]) << 8 | usize::from(flip[1])) % (6 * BLOCK_BYTES as usize);
        let data_bytes = if at < 2 * BLOCK_BYTES as usize { 0 } else { 2 * *CAPACITY_BYTES.start() as usize };
        image[at + data_bytes] ^= flip[2];
    }
    check_round_trip(&mut image);
}
