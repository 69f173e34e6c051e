//! Clients that write all the time, and remember what was acknowledged. Each write has a key of its
//! own.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use nodosum_raft::{Client, on_nodosum::Replicas};

use crate::{cluster::Cluster, eventually};

const WRITERS: usize = 4;

/// There are many more readers than writers, so that a check is quicker than the writes were.
const READERS: usize = 64;

#[derive(Default)]
pub(crate) struct Writers {
    acknowledged: Mutex<Vec<String>>,
    is_stopped: AtomicBool,
}

impl Writers {
    pub(crate) fn start(cluster: &Cluster) -> Arc<Self> {
        let writers = Arc::new(Self::default());
        for number in 0..WRITERS {
            let writers = Arc::clone(&writers);
            let client = cluster.client();
            thread::spawn(move || writers.write(number, client));
        }
        writers
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(crate) fn await_more(&self, writes: usize) {
        let wanted = self.acknowledged().len() + writes;
        eventually("more writes are acknowledged", || {
            (self.acknowledged().len() >= wanted).then_some(())
        });
    }

    /// Reads back every write that is acknowledged by now.
    pub(crate) fn check(&self, cluster: &Cluster) {
        let keys = self.acknowledged().clone();
        thread::scope(|scope| {
            for keys in keys.chunks(keys.len().div_ceil(READERS)) {
                let client = cluster.client();
                scope.spawn(move || read_back(keys, client));
            }
        });
        println!("read back {} writes", keys.len());
    }

    fn write(&self, number: usize, mut client: Client<Replicas>) {
        let mut count = 0;
        while !self.is_stopped.load(Relaxed) {
            count += 1;
            let key = format!("{number}/{count}");
            if client.put(&key, &value_of(&key)).is_ok() {
                self.acknowledged().push(key);
            }
        }
    }

    fn acknowledged(&self) -> MutexGuard<'_, Vec<String>> {
        self.acknowledged.lock().expect("no writer panics")
    }
}

fn read_back(keys: &[String], mut client: Client<Replicas>) {
    for key in keys {
        let value = client.get(key).expect("the cluster has a leader");
        assert_eq!(value, Some(value_of(key)), "the write of {key} is lost");
    }
}

fn value_of(key: &str) -> String {
    format!("the value of {key}")
}
