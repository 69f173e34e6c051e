//! A client sends each command to the replica that it takes for the leader. A follower names the
//! leader. After an error, the client tries the next replica.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::{
    Caller, ReplicaId, Result,
    protocol::{Command, Reply, Request, Status, decode, encode},
};

/// A command fails after this time, which is enough for many elections.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps a client from spinning during an election.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

pub struct Client<C> {
    caller: C,
    replicas: u64,
    leader: ReplicaId,
}

impl<C: Caller> Client<C> {
    pub fn new(caller: C, replicas: u64) -> Self {
        Self {
            caller,
            replicas,
            leader: 1,
        }
    }

    /// Returns `Ok` once a quorum has the write in its log.
    ///
    /// The client repeats a write whose reply is lost, so the write can be applied twice, even
    /// after a later one. If that matters, number the commands of each client, and let the store
    /// skip old ones.
    pub fn put(&mut self, key: &str, value: &str) -> Result<()> {
        let command = Command::Put {
            key: key.to_owned(),
            value: value.to_owned(),
        };
        match self.commit(command)? {
            Reply::Written => Ok(()),
            other => Err(format!("the write got the reply {other:?}").into()),
        }
    }

    pub fn get(&mut self, key: &str) -> Result<Option<String>> {
        let key = key.to_owned();
        match self.commit(Command::Get { key })? {
            Reply::Value(value) => Ok(value),
            other => Err(format!("the read got the reply {other:?}").into()),
        }
    }

    /// Asks one replica, once.
    pub fn status(&mut self, replica: ReplicaId) -> Result<Status> {
        match self.call(replica, &encode(&Request::Status))? {
            Reply::Status(status) => Ok(status),
            other => Err(format!("the request for the status got the reply {other:?}").into()),
        }
    }

    fn commit(&mut self, command: Command) -> Result<Reply> {
        let request = encode(&Request::Command(command));
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        loop {
            let next = self.leader % self.replicas + 1;
            let error = match self.call(self.leader, &request) {
                Ok(Reply::NotLeader { leader }) => {
                    self.leader = leader.unwrap_or(next);
                    "the replica does not lead".into()
                }
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    self.leader = next;
                    error
                }
            };

            if Instant::now() >= deadline {
                return Err(format!("found no leader in {COMMAND_TIMEOUT:?}: {error}").into());
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn call(&mut self, replica: ReplicaId, request: &[u8]) -> Result<Reply> {
        if !(1..=self.replicas).contains(&replica) {
            return Err(format!("there is no replica {replica}").into());
        }
        decode(&self.caller.call(replica, request)?)
    }
}
