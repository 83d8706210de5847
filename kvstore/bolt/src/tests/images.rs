//! A checksum cannot get lost, and an image has only checked pages of its own state.

use super::{simulated::SimulatedDisk, *};
use crate::disk::Disk;

/// A database with short and long leaves, and with free pages that hold the byte 0xEE.
fn used_database() -> (SimulatedDisk, Database) {
    let disk = SimulatedDisk::new(1, Vec::new());
    let database = Database::on(disk.clone(), 1 << 20).unwrap();
    let rows = many(150, |row| if row % 50 == 7 { 20_000 } else { 200 });
    let old = rows.iter().map(|(key, _)| (key.clone(), vec![0xEE; 500]));
    for rows in [old.collect(), rows] {
        let changes = rows.iter().map(put).collect();
        database.commit(&[(b"key", changes)]).unwrap();
    }
    (disk, database)
}

fn read_in_pieces(view: &FileView, bytes: usize) -> Result<Vec<u8>, BoltError> {
    let mut image = vec![1; view.image_len() as usize];
    for (piece, buffer) in image.chunks_mut(bytes).enumerate() {
        view.read_image((piece * bytes) as u64, buffer)?;
    }
    Ok(image)
}

#[test]
fn no_lost_sector_or_page_passes_an_opening_or_an_image() {
    let (disk, database) = used_database();
    let image = image_of(&database.view());
    let mut found = 0;
    for len in [512, 4096] {
        for at in (2 * 4096..image.len()).step_by(len) {
            let sound = &image[at..at + len];
            let zeros = vec![0; len];
            if sound == zeros {
                continue;
            }
            disk.write(at as u64, &zeros).unwrap();
            let opened = open(&disk.content()).map(drop);
            let sent = read_in_pieces(&database.view(), 10_000).map(drop);
            for outcome in [opened, sent] {
                assert!(matches!(outcome, Err(BoltError::Damaged { .. })), "{at}");
            }
            disk.write(at as u64, sound).unwrap();
            found += 1;
        }
    }
    assert!(found > 150, "{found}");
}

#[test]
fn an_older_page_with_a_valid_checksum_is_not_sent() {
    let (disk, database) = used_database();
    let view = database.view();
    let tree::Root::Tree(root) = view.state().buckets[0].root else {
        panic!("the bucket is too large to be inline");
    };
    let number = database.file.load(root, u64::MAX).unwrap().child(0);
    let mut node = node::Node::default();
    let mut page = Vec::new();
    node.push(node::Element {
        key: b"older",
        value: b"row",
        kind: node::Kind::Row,
    });
    node.render_pages(number, 4096, &mut page);
    disk.write(number * 4096, &page).unwrap();
    let sent = read_in_pieces(&view, 1 << 20);
    assert!(matches!(sent, Err(BoltError::Damaged { page, .. }) if page == number));
}

#[test]
fn pages_with_a_checksum_and_without_a_gap_are_read_and_checked() {
    let mut file = image_of(&used_database().1.view());
    let expected = read_all(&file).unwrap();
    each_page(&mut file, |page| {
        close_gap(page);
        let (content, sum) = page.split_last_chunk_mut().unwrap();
        *sum = crc32c::crc32c(content).to_le_bytes();
    });
    assert_eq!(read_all(&file).unwrap(), expected);
    let value = file.windows(100).position(|bytes| bytes == [7; 100]);
    file[value.unwrap() + 50] ^= 1;
    assert!(matches!(open(&file), Err(BoltError::Damaged { .. })));
}

#[test]
fn an_image_has_no_row_of_another_state_however_it_is_read() {
    let (disk, database) = used_database();
    let has_old_rows = |file: &[u8]| file.windows(8).any(|bytes| bytes == [0xEE; 8]);
    let view = database.view();
    let image = image_of(&view);
    assert!(has_old_rows(&disk.content()) && !has_old_rows(&image));
    assert_eq!(read_all(&image).unwrap()[0].1, rows_of(&view, b"key"));
    for bytes in [7, 1000, 4096, 4100, 3 * 4096, 50_000] {
        assert!(read_in_pieces(&view, bytes).unwrap() == image, "{bytes}");
    }
}

#[test]
fn images_of_go_files_have_all_their_rows() {
    for file in [GO_3_4, GO_3_6, BULK] {
        let image = read_in_pieces(&open(file).unwrap(), 5000).unwrap();
        assert_eq!(read_all(&image).unwrap(), read_all(file).unwrap());
    }
}
