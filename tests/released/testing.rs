//! The clusters of `nodosum::testing`.

use crate::*;

mod cluster {
    use crate::*;

    fn cut<P>(this: &Cluster<P>, from: &str, to: &str) {
        Cluster::cut(this, from, to)
    }

    fn pause<P>(this: &Cluster<P>, name: &str) {
        Cluster::pause(this, name)
    }

    fn resume<P>(this: &Cluster<P>, name: &str) {
        Cluster::resume(this, name)
    }
}

mod test_kit {
    use nodosum::testing::{Cluster, TIMEOUT, eventually};

    use crate::*;

    fn start(count: usize) -> Cluster {
        Cluster::start(count)
    }

    fn start_with(
        count: usize,
        configure: impl FnMut(&NodeId, Builder) -> Builder + 'static,
    ) -> Cluster {
        Cluster::start_with(count, configure)
    }

    fn run<P>(
        count: usize,
        start: impl FnMut(&NodeId, Builder) -> Result<(Node, P), Box<dyn Error>> + 'static,
    ) -> Cluster<P> {
        Cluster::run(count, start)
    }

    fn look<P>(cluster: &Cluster<P>, name: &str, condition: impl FnMut() -> bool) -> Duration {
        let _: &Node = cluster.node(name);
        let _: &P = cluster.program(name);
        let _: Option<&Node> = cluster.nodes().next();
        let _: Option<&P> = cluster.programs().next();
        cluster.partition(&[name]);
        cluster.heal();
        cluster.wait_converged();
        eventually(name, condition);
        TIMEOUT
    }

    fn change<P>(cluster: &mut Cluster<P>, name: &str) {
        let _: &Node = cluster.add();
        let _: &Node = cluster.restart(name);
        cluster.crash(name);
        cluster.stop(name);
    }
}

fn request(from: &str, payload: impl Into<Vec<u8>>, timeout: Duration) -> Request {
    nodosum::testing::request(from, payload, timeout)
}

fn is_refused(request: &Request) -> bool {
    nodosum::testing::is_refused(request)
}
