//! A node: its start, its members and its stop.

use crate::*;

mod boot_id {
    use crate::*;

    fn from_slice(bytes: &[u8]) -> Option<BootId> {
        BootId::from_slice(bytes)
    }

    fn shape(value: BootId) -> BootId {
        let bytes: [u8; 16] = value.0;
        BootId(bytes)
    }
}

mod builder {
    use crate::*;

    fn bind(this: Builder, addr: SocketAddr) -> Builder {
        Builder::bind(this, addr)
    }

    fn gossip_bind(this: Builder, addr: SocketAddr) -> Builder {
        Builder::gossip_bind(this, addr)
    }

    fn advertise(this: Builder, addr: SocketAddr) -> Builder {
        Builder::advertise(this, addr)
    }

    fn advertise_name(this: Builder, name: impl Into<String>) -> Builder {
        Builder::advertise_name(this, name)
    }

    fn gossip_advertise(this: Builder, addr: SocketAddr) -> Builder {
        Builder::gossip_advertise(this, addr)
    }

    fn seed(this: Builder, seed: impl Into<String>) -> Builder {
        Builder::seed(this, seed)
    }

    fn seeds(this: Builder, seeds: impl IntoIterator<Item = impl Into<String>>) -> Builder {
        Builder::seeds(this, seeds)
    }

    fn tag(this: Builder, key: impl Into<String>, value: impl Into<String>) -> Builder {
        Builder::tag(this, key, value)
    }

    fn profile(this: Builder, profile: Profile) -> Builder {
        Builder::profile(this, profile)
    }

    fn state_dir(this: Builder, path: impl Into<PathBuf>) -> Builder {
        Builder::state_dir(this, path)
    }

    fn remember_for(this: Builder, duration: Duration) -> Builder {
        Builder::remember_for(this, duration)
    }

    fn max_connections(this: Builder, count: usize) -> Builder {
        Builder::max_connections(this, count)
    }

    fn expect_node(this: Builder, name: impl Into<String>) -> Builder {
        Builder::expect_node(this, name)
    }

    fn expect_cluster(this: Builder, name: impl Into<String>) -> Builder {
        Builder::expect_cluster(this, name)
    }

    fn denied(this: Builder, certificates: impl IntoIterator<Item = Fingerprint>) -> Builder {
        Builder::denied(this, certificates)
    }

    fn issuer(this: Builder, authority: &CertificateAuthority) -> Builder {
        Builder::issuer(this, authority)
    }

    fn certificate_lifetime(this: Builder, lifetime: Duration) -> Builder {
        Builder::certificate_lifetime(this, lifetime)
    }

    fn renewal_grace(this: Builder, grace: Duration) -> Builder {
        Builder::renewal_grace(this, grace)
    }

    fn guest(this: Builder) -> Builder {
        Builder::guest(this)
    }

    fn voters(this: Builder, nodes: impl IntoIterator<Item = impl Into<String>>) -> Builder {
        Builder::voters(this, nodes)
    }

    fn lease_time(this: Builder, time: Duration) -> Builder {
        Builder::lease_time(this, time)
    }

    fn http(this: Builder, addr: SocketAddr) -> Builder {
        Builder::http(this, addr)
    }

    fn http_name(this: Builder, name: impl Into<String>) -> Builder {
        Builder::http_name(this, name)
    }

    fn events(this: &Builder) -> Events {
        Builder::events(this)
    }

    fn register(this: &Builder, name: &str) -> Result<App, RegisterError> {
        Builder::register(this, name)
    }

    fn state(this: &Builder) -> State {
        Builder::state(this)
    }

    fn state_capacity(this: Builder, bytes: usize) -> Builder {
        Builder::state_capacity(this, bytes)
    }

    fn workers(this: Builder, workers: usize) -> Builder {
        Builder::workers(this, workers)
    }

    fn post_quantum(this: Builder, enabled: bool) -> Builder {
        Builder::post_quantum(this, enabled)
    }

    fn check(this: &Builder) -> Result<(), StartError> {
        Builder::check(this)
    }

    fn renew_if_expired(this: &mut Builder, timeout: Duration) -> Result<(), StartError> {
        Builder::renew_if_expired(this, timeout)
    }

    fn start(this: Builder) -> Result<Node, StartError> {
        Builder::start(this)
    }

    fn give_up_after(this: Builder, duration: Duration) -> Builder {
        Builder::give_up_after(this, duration)
    }

    fn keep_streams_for(this: Builder, duration: Duration) -> Builder {
        Builder::keep_streams_for(this, duration)
    }

    fn client(this: &Builder, name: &str) -> Result<App, RegisterError> {
        Builder::client(this, name)
    }
}

mod cluster_name {
    use crate::*;

    fn new(name: &str) -> Result<ClusterName, InvalidName> {
        ClusterName::new(name)
    }

    fn as_str(this: &ClusterName) -> &str {
        ClusterName::as_str(this)
    }
}

mod command_error {
    use crate::*;

    fn shape() {
        let _ = CommandError::UnknownMember(any::<String>());
        let _ = CommandError::NotDead {
            node: any::<NodeId>(),
            status: any::<&'static str>(),
        };
        let _ = CommandError::InvalidSeed(any::<String>());
        let _ = CommandError::TooManySeeds(any::<usize>());
        let _ = CommandError::JoinFailed(any::<Vec<String>>());
        let _ = CommandError::Timeout(any::<Duration>());
        let _ = CommandError::TagsTooLarge(any::<usize>());
        let _ = CommandError::UnknownKey(any::<KeyId>());
        let _ = CommandError::KeyInUse(any::<KeyId>());
        let _ = CommandError::TooManyDenied(any::<usize>());
        let _ = CommandError::Keys(any::<String>());
        let _ = CommandError::Left;
        let _ = CommandError::Stopped;
        let _ = CommandError::Guest;
    }
}

mod invalid_name {
    use crate::*;

    fn shape(value: &InvalidName) {
        let _: &String = &value.name;

        let _ = InvalidName { name: any() };
    }
}

mod join_outcome {
    use crate::*;

    fn shape(value: &JoinOutcome) {
        let _ = JoinOutcome::Joined;
        let _ = JoinOutcome::NobodyToDial;

        let (JoinOutcome::Joined | JoinOutcome::NobodyToDial) = value;
    }
}

mod leave_report {
    use crate::*;

    fn shape(value: &LeaveReport) {
        let _: &Vec<NodeId> = &value.confirmed;
        let _: &Vec<NodeId> = &value.unconfirmed;
        let _: &Unfinished = &value.unfinished;
    }
}

mod member_info {
    use crate::*;

    fn apps(this: &MemberInfo) -> Option<&[String]> {
        MemberInfo::apps(this)
    }

    fn can_take_work(this: &MemberInfo) -> bool {
        MemberInfo::can_take_work(this)
    }

    fn shape(value: &MemberInfo) {
        let _: &NodeId = &value.node;
        let _: &MemberStatus = &value.status;
        let _: &SocketAddr = &value.quic_addr;
        let _: &SocketAddr = &value.gossip_addr;
        let _: &u64 = &value.incarnation;
        let _: &BootId = &value.boot;
        let _: &BTreeMap<String, String> = &value.tags;
        let _: &String = &value.version;
        let _: &Fingerprint = &value.certificate;
        let _: &bool = &value.is_self;
        let _: &bool = &value.connected;
        let _: &Option<Duration> = &value.rtt;
        let _: &bool = &value.on_demand;
        let _: &u32 = &value.protocol;
        let _: &Option<Fingerprint> = &value.key;
        let _: &Option<CaId> = &value.ca;
        let _: &bool = &value.stopping;
        let _: &bool = &value.guest;
    }
}

mod member_status {
    use crate::*;

    fn as_str(this: MemberStatus) -> &'static str {
        this.as_str()
    }

    fn is_here(this: MemberStatus) -> bool {
        MemberStatus::is_here(this)
    }

    fn shape(value: &MemberStatus) {
        let (MemberStatus::Alive | MemberStatus::Suspect | MemberStatus::Dead | MemberStatus::Left) =
            value;
    }
}

mod missing_member {
    use crate::*;

    fn shape(value: &MissingMember) {
        let _: &NodeId = &value.node;
        let _: &Option<Instant> = &value.deadline;
    }
}

mod no_contact {
    use crate::*;

    fn as_str(this: NoContact) -> &'static str {
        NoContact::as_str(this)
    }

    fn shape(value: &NoContact) {
        let _ = NoContact::Joining;
        let _ = NoContact::NoSeedReached;
        if let NoContact::Minority {
            reached, members, ..
        } = value
        {
            let _: &usize = reached;
            let _: &usize = members;
        }
        let _ = NoContact::Displaced;
        let _ = NoContact::Stalled;
        let _ = NoContact::Left;
        if let NoContact::Minority { is_guest, .. } = value {
            let _: &bool = is_guest;
        }
    }
}

mod node {
    use crate::*;

    fn builder(identity: Identity) -> Builder {
        Node::builder(identity)
    }

    fn events(this: &Node) -> Events {
        Node::events(this)
    }

    fn replay(this: &Node) -> (VecDeque<Arc<Event>>, Events) {
        Node::replay(this)
    }

    fn register(this: &Node, name: &str) -> Result<App, RegisterError> {
        Node::register(this, name)
    }

    fn edit_seeds(this: &Node, add: Vec<String>, remove: Vec<String>) -> Result<(), CommandError> {
        Node::edit_seeds(this, add, remove)
    }

    fn renew_identity(this: &Node, identity: Identity) -> Result<(), RenewError> {
        Node::renew_identity(this, identity)
    }

    fn set_denied(
        this: &Node,
        certificates: impl IntoIterator<Item = Fingerprint>,
    ) -> Result<(), CommandError> {
        Node::set_denied(this, certificates)
    }

    fn denied(this: &Node) -> BTreeSet<Fingerprint> {
        Node::denied(this)
    }

    fn force_leave(this: &Node, node: &NodeId) -> Result<(), CommandError> {
        Node::force_leave(this, node)
    }

    fn explain(this: &Node, node: &NodeId) -> Result<Explanation, CommandError> {
        Node::explain(this, node)
    }

    fn keys(this: &Node) -> Result<Keys, CommandError> {
        Node::keys(this)
    }

    fn rotate_key(this: &Node) -> Result<KeyId, CommandError> {
        Node::rotate_key(this)
    }

    fn remove_key(this: &Node, id: KeyId) -> Result<(), CommandError> {
        Node::remove_key(this, id)
    }

    fn emit_event(this: &Node, name: &str, payload: impl Into<Vec<u8>>) -> Result<(), EventError> {
        Node::emit_event(this, name, payload)
    }

    fn query(
        this: &Node,
        name: &str,
        payload: impl Into<Vec<u8>>,
        filter: QueryFilter,
        timeout: Duration,
    ) -> Result<Answers, EventError> {
        Node::query(this, name, payload, filter, timeout)
    }

    fn on_query(
        this: &Node,
        name: &str,
        handler: impl Fn(&Query) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        Node::on_query(this, name, handler)
    }

    fn on_query_later(
        this: &Node,
        name: &str,
        handler: impl Fn(Query, QueryResponder) + Send + 'static,
    ) -> Result<QueryHandler, RegisterError> {
        Node::on_query_later(this, name, handler)
    }

    fn set_tags(this: &Node, tags: BTreeMap<String, String>) -> Result<(), CommandError> {
        Node::set_tags(this, tags)
    }

    fn edit_tags(
        this: &Node,
        set: BTreeMap<String, String>,
        delete: BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, CommandError> {
        Node::edit_tags(this, set, delete)
    }

    fn ping(this: &Node, node: &NodeId, timeout: Duration) -> Result<Duration, RequestError> {
        Node::ping(this, node, timeout)
    }

    fn wait_for(
        this: &Node,
        count: usize,
        is_wanted: impl Fn(&MemberInfo) -> bool,
        timeout: Duration,
    ) -> Result<Vec<NodeId>, NotReady> {
        Node::wait_for(this, count, is_wanted, timeout)
    }

    fn owners(
        this: &Node,
        key: impl AsRef<[u8]>,
        count: usize,
        may_own: impl Fn(&MemberInfo) -> bool,
    ) -> Vec<NodeId> {
        Node::owners(this, key, count, may_own)
    }

    fn majority(this: &Node) -> bool {
        Node::majority(this)
    }

    fn lease(this: &Node, name: &str, timeout: Duration) -> Result<Lease, LeaseError> {
        Node::lease(this, name, timeout)
    }

    fn campaign(this: &Node, name: &str) -> Result<Campaign, LeaseError> {
        Node::campaign(this, name)
    }

    fn lease_state(this: &Node, name: &str, timeout: Duration) -> Result<LeaseState, LeaseError> {
        Node::lease_state(this, name, timeout)
    }

    fn watch_lease(this: &Node, name: &str) -> Result<LeaseWatch, LeaseError> {
        Node::watch_lease(this, name)
    }

    fn list_leases(this: &Node, timeout: Duration) -> Result<LeaseList, LeaseError> {
        Node::list_leases(this, timeout)
    }

    fn voter_state(this: &Node) -> Option<VoterState> {
        Node::voter_state(this)
    }

    fn wait_voting(this: &Node, timeout: Duration) -> Result<(), NotReady> {
        Node::wait_voting(this, timeout)
    }

    fn downgrade(this: &Node) -> WeakNode {
        Node::downgrade(this)
    }

    fn id(this: &Node) -> &NodeId {
        Node::id(this)
    }

    fn cluster(this: &Node) -> &ClusterName {
        Node::cluster(this)
    }

    fn boot_id(this: &Node) -> BootId {
        Node::boot_id(this)
    }

    fn quic_addr(this: &Node) -> SocketAddr {
        Node::quic_addr(this)
    }

    fn gossip_addr(this: &Node) -> SocketAddr {
        Node::gossip_addr(this)
    }

    fn http_addr(this: &Node) -> Option<SocketAddr> {
        Node::http_addr(this)
    }

    fn wait_ready(this: &Node, ready: Ready, timeout: Duration) -> Result<(), NotReady> {
        Node::wait_ready(this, ready, timeout)
    }

    fn member(this: &Node, node: &NodeId) -> Option<MemberInfo> {
        Node::member(this, node)
    }

    fn members(this: &Node) -> Vec<MemberInfo> {
        Node::members(this)
    }

    fn state(this: &Node) -> State {
        Node::state(this)
    }

    fn peers(this: &Node) -> Vec<PeerInfo> {
        Node::peers(this)
    }

    fn connections(this: &Node) -> Vec<ConnectionInfo> {
        Node::connections(this)
    }

    fn closed_connections(this: &Node) -> Vec<ClosedConnection> {
        Node::closed_connections(this)
    }

    fn status(this: &Node) -> Status {
        Node::status(this)
    }

    fn stats(this: &Node) -> Stats {
        Node::stats(this)
    }

    fn round_trip_times(
        this: &Node,
        timeout: Duration,
    ) -> BTreeMap<NodeId, BTreeMap<NodeId, Duration>> {
        Node::round_trip_times(this, timeout)
    }

    fn leave(this: &Node, timeout: Duration) -> Result<LeaveReport, CommandError> {
        Node::leave(this, timeout)
    }

    fn shutdown(this: &Node, timeout: Duration) -> ShutdownReport {
        Node::shutdown(this, timeout)
    }

    fn abort(this: &Node) {
        Node::abort(this)
    }

    fn join_cluster(
        this: &Node,
        seeds: &[impl AsRef<str>],
        timeout: Duration,
    ) -> Result<JoinOutcome, CommandError> {
        Node::join_cluster(this, seeds, timeout)
    }

    fn request_renewal(this: &Node) {
        Node::request_renewal(this)
    }

    fn contact(this: &Node) -> Result<(), NoContact> {
        Node::contact(this)
    }

    fn client(this: &Node, name: &str) -> Result<App, RegisterError> {
        Node::client(this, name)
    }
}

mod node_id {
    use crate::*;

    fn new(name: &str) -> Result<NodeId, InvalidName> {
        NodeId::new(name)
    }

    fn as_str(this: &NodeId) -> &str {
        NodeId::as_str(this)
    }
}

mod not_ready {
    use crate::*;

    fn shape() {
        let _ = NotReady::Timeout {
            waited: any::<Duration>(),
            missing: any::<Vec<String>>(),
        };
        let _ = NotReady::Failed(any::<String>());
        let _ = NotReady::Stopped;
    }
}

mod peer_info {
    use crate::*;

    fn shape(value: &PeerInfo) {
        let _: &NodeId = &value.node;
        let _: &SocketAddr = &value.addr;
        let _: &Side = &value.side;
        let _: &Option<Duration> = &value.rtt;
    }
}

mod profile {
    use crate::*;

    fn shape(value: &Profile) {
        let (Profile::Lan | Profile::Wan | Profile::Local) = value;
    }
}

mod ready {
    use crate::*;

    fn shape() {
        let _ = Ready::Started;
        let _ = Ready::Peers(any::<usize>());
        let _ = Ready::Members(any::<usize>());
        let _ = Ready::FullMesh;
        let _ = Ready::InContact;
        let _ = Ready::Joined;
    }
}

mod shutdown_report {
    use crate::*;

    fn shape(value: &ShutdownReport) {
        let _: &bool = &value.left;
        let _: &Vec<String> = &value.threads_stuck;
        let _: &u64 = &value.streams_lost;
        let _: &Unfinished = &value.unfinished;
    }
}

mod some_nodes {
    use crate::*;

    fn shape(value: &SomeNodes) {
        let _: &NodeId = &value.first;
        let _: &usize = &value.count;
    }
}

mod start_error {
    use crate::*;

    fn shape() {
        let _ = StartError::Identity(any::<IdentityError>());
        let _ = StartError::Bind {
            purpose: any::<&'static str>(),
            addr: any::<SocketAddr>(),
            source: any::<io::Error>(),
        };
        let _ = StartError::Config(any::<String>());
        let _ = StartError::Tls(any::<String>());
        let _ = StartError::StateDir {
            path: any::<PathBuf>(),
            why: any::<String>(),
        };
        let _ = StartError::Enroll(any::<EnrollError>());
        let _ = StartError::System(any::<io::Error>());
        let _ = StartError::Forked;
    }
}

mod unfinished {
    use crate::*;

    fn is_empty(this: &Unfinished) -> bool {
        Unfinished::is_empty(this)
    }

    fn shape(value: &Unfinished) {
        let _: &u64 = &value.open_streams;
        let _: &u64 = &value.unanswered_requests;
        let _: &u64 = &value.undelivered_messages;
        let _: &u64 = &value.unhandled_messages;
        let _: &u64 = &value.interrupted_senders;
    }
}

mod weak_node {
    use crate::*;

    fn upgrade(this: &WeakNode) -> Option<Node> {
        WeakNode::upgrade(this)
    }
}

fn names(builder: Builder, ids: Vec<NodeId>, cluster: ClusterName) -> Builder {
    let _: [&str; 2] = [ids[0].as_ref(), cluster.as_ref()];
    let _: [String; 2] = [(&cluster).into(), cluster.into()];
    builder.voters(&ids).voters(ids)
}

fn seed_by_address(builder: Builder, addr: SocketAddr) -> Builder {
    builder.seed(addr).seeds([addr])
}

fn force_leave_missing(node: &Node) -> Result<Vec<NodeId>, CommandError> {
    Node::force_leave_missing(node)
}

fn owners_across(
    node: &Node,
    tag: &str,
    key: impl AsRef<[u8]>,
    count: usize,
    may_own: impl Fn(&MemberInfo) -> bool,
) -> Vec<NodeId> {
    Node::owners_across(node, tag, key, count, may_own)
}
