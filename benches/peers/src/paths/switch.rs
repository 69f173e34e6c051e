//! Joins hosts by a bridge of the kernel, as a switch does. No thread of this program carries their
//! packets.

use std::{fs::File, net::Ipv4Addr, os::fd::AsRawFd as _};

use nix::sched::{CloneFlags, setns};

use super::{
    host::{in_new_namespace, run},
    plan::{Bottleneck, ETHERNET_MTU_BYTES},
};
use crate::{Result, threads::on_own_thread};

/// What a port may send at once. It must hold the largest batch of a sender, which has 64 KiB.
const BURST_BYTES: u32 = 128 << 10;

pub(crate) struct Switch {
    /// The bridge is in a namespace of its own, which lives as long as this file is open.
    namespace: File,
    port: Option<Bottleneck>,
    mtu_bytes: u32,
}

impl Switch {
    pub(crate) fn new(port: Option<Bottleneck>) -> Result<Self> {
        let namespace = in_new_namespace(|| {
            run("ip link add switch up type bridge")?;
            Ok(File::open("/proc/thread-self/ns/net")?)
        })?;
        Ok(Self {
            namespace,
            port,
            mtu_bytes: ETHERNET_MTU_BYTES,
        })
    }

    /// Sets the MTU at both ends of the cables that are plugged in later. The bridge adopts the MTU
    /// of its ports.
    pub(super) fn with_mtu(self, mtu_bytes: u32) -> Self {
        Self { mtu_bytes, ..self }
    }

    /// Gives the calling thread's namespace a cable to this switch.
    pub(crate) fn plug_in(&self, ip: Ipv4Addr) -> Result<()> {
        let port = format!("port{}", ip.octets()[3]);
        let namespace = format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            self.namespace.as_raw_fd()
        );
        let mtu = self.mtu_bytes;
        run(&format!(
            "ip link add eth0 mtu {mtu} type veth peer name {port} mtu {mtu} netns {namespace}"
        ))?;
        run(&format!("ip address add {ip}/24 dev eth0"))?;
        run("ip link set eth0 up")?;

        on_own_thread(|| {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET)?;
            run(&format!("ip link set {port} master switch up"))?;
            if let Some(Bottleneck { mbit, queue_bytes }) = self.port {
                run(&format!(
                    "tc qdisc add dev {port} root tbf rate {mbit}mbit burst {BURST_BYTES} limit {queue_bytes}"
                ))?;
            }
            Ok(())
        })
    }
}
