//! Tests the limits for streams that nobody reads. They are limits of the process, so other tests
//! must not share it.

use std::io::{Read as _, Write as _};

use kit::nodes::id;
use nodosum::{
    DropReason, Profile, StreamError,
    testing::{Cluster, TIMEOUT, eventually},
};

fn two_nodes() -> Cluster {
    Cluster::start_with(2, |_, builder| builder.profile(Profile::Lan))
}

#[test]
fn streams_that_nobody_reads_leave_the_memory_for_sending_to_others() {
    kit::alone(|| {
        let cluster = two_nodes();
        let [backup, _stalled] =
            ["n1", "n2"].map(|it| cluster.node(it).register("backup").unwrap());
        let mut written = 0;
        let mut streams = Vec::new();
        for _ in 0..300 {
            let mut stream = backup.open_stream(&id("n2"), TIMEOUT).unwrap();
            stream.set_nonblocking(true);
            let before = written;
            while let Ok(count) = stream.write(&[7; 1 << 16]) {
                written += count;
            }
            assert!(written > before, "each stream has some room");
            streams.push(stream);
        }

        // The peer holds less than 100 MiB of this. With a whole queue for each stream, the process
        // would be at its limit.
        assert!(written < 150 << 20, "{written}");
        for stream in streams {
            stream.reset(0);
        }
    });
}

#[test]
fn an_application_that_leaves_the_streams_of_many_connections_waiting_refuses_more_until_it_reads()
{
    kit::alone(|| {
        let mut cluster = two_nodes();
        let receiver = cluster.node("n2").register("files").unwrap();
        let file = vec![7; 500_000];

        let refusals = |cluster: &Cluster| {
            let dropped = &cluster.node("n2").stats().apps["files"].dropped;
            dropped.get(&DropReason::InboxFull).copied().unwrap_or(0)
        };

        let mut rounds = 0;
        let sender = loop {
            let sender = cluster.node("n1").register("files").unwrap();
            let waiting = receiver.streams().len();
            let mut probe = sender.open_stream(&id("n2"), TIMEOUT).unwrap();
            eventually("the stream is taken or refused", || {
                receiver.streams().len() > waiting || refusals(&cluster) > 0
            });
            if refusals(&cluster) > 0 {
                probe.set_read_timeout(Some(TIMEOUT));
                let error = probe.read(&mut [0]).unwrap_err();
                let app = "files".to_owned();
                assert_eq!(
                    StreamError::of(&error),
                    Some(&StreamError::Overloaded { app })
                );
                break sender;
            }

            rounds += 1;
            assert!(rounds < 10, "the memory has no limit");
            for _ in 0..60 {
                sender
                    .open_stream(&id("n2"), TIMEOUT)
                    .unwrap()
                    .write_all(&file)
                    .unwrap();
            }
            cluster.node("n1").shutdown(TIMEOUT);
            cluster.crash("n1");
            cluster.restart("n1");
            cluster.wait_converged();
        };
        assert!(rounds >= 4, "{rounds} rounds are less than the limit");

        receiver.streams().try_iter().for_each(drop);
        let _streams = [(); 2].map(|()| sender.open_stream(&id("n2"), TIMEOUT).unwrap());
        eventually("it takes streams again", || receiver.streams().len() == 2);
    });
}
