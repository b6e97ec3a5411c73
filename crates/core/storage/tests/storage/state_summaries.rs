//! A row that a checkpoint has written is replaced by its summary, without a read.

use std::sync::Arc;

use quorate_storage::{HEAD_BYTES, ShardStore};

use crate::model::{
    Model, Write, apply_to_store, assert_state, checkpoint, create, log_id, open, open_database,
    owner, stamp, user,
};

fn head(store: &mut ShardStore) -> Option<Vec<u8>> {
    let index = store.applied().index.0 + 1;
    let mut transaction = store.begin(log_id(index), stamp(index));
    let head = transaction.get_head(&user("key")).unwrap();
    assert_eq!(transaction.get_head(&user("key")).unwrap(), head);
    head.map(Vec::from)
}

#[test]
fn the_summary_follows_each_checkpoint_of_its_row() {
    let dir = tempfile::tempdir().unwrap();
    let (database, budget) = (open_database(dir.path()), Arc::default());
    let (mut store, mut model) = (create(&database, 1, &budget), Model::default());
    // Each record, and how much of it is returned: all of one that has no summary.
    let steps = [
        (Some(vec![1; 300]), HEAD_BYTES),
        (Some(vec![2; 200]), HEAD_BYTES),
        (None, 0),
        (Some(vec![3; 5]), 5),
        (Some(vec![4; 70_000]), 70_000),
        (Some(vec![5; 100]), HEAD_BYTES),
        (Some([owner(1_000), vec![6; 95]].concat()), 100),
        (Some(vec![7; 100]), HEAD_BYTES),
        (Some(Vec::new()), 0),
        (Some(vec![8; 100]), HEAD_BYTES),
    ];
    for (record, returned) in steps {
        let put = |record: Vec<u8>| Write::Put(user("key"), record.into());
        // The model's transactions read heads in every second entry.
        for writes in [Vec::new(), vec![record.clone().map_or(Write::Delete(user("key")), put)]] {
            apply_to_store(&mut store, model.applied() + 1, &writes);
            model.apply(writes);
        }
        assert_eq!(head(&mut store), record, "the delta precedes an older summary");
        checkpoint(&mut store);
        assert_eq!(head(&mut store), record.map(|record| record[..returned].to_vec()));
        assert_state(&store, model.applied(), model.newest());
    }
    drop(store);
    assert_eq!(head(&mut open(&database, &budget)), Some(vec![8; 100]));
}
