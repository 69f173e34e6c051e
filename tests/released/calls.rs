//! Each function passes its arguments on to the released function of the same name, so the compiler
//! checks the signature.

mod answers {
    use crate::*;

    fn next_within(
        this: &mut Answers,
        timeout: Duration,
    ) -> ControlFlow<(), Option<(NodeId, Vec<u8>)>> {
        Answers::next_within(this, timeout)
    }

    fn report(this: &Answers) -> QueryReport {
        Answers::report(this)
    }
}

mod app {
    use crate::*;

    fn name(this: &App) -> &str {
        App::name(this)
    }

    fn close(this: &App) {
        App::close(this)
    }

    fn members(this: &App) -> Vec<NodeId> {
        App::members(this)
    }

    fn send(
        this: &App,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        App::send(this, to, payload, timeout)
    }

    fn send_confirmed(
        this: &App,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        App::send_confirmed(this, to, payload, timeout)
    }

    fn flush(this: &App, to: &NodeId, timeout: Duration) -> Result<(), SendErrorKind> {
        App::flush(this, to, timeout)
    }

    fn request(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        App::request(this, to, payload, timeout)
    }

    fn request_any(
        this: &App,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        App::request_any(this, candidates, payload, timeout)
    }

    fn request_any_idempotent(
        this: &App,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        App::request_any_idempotent(this, candidates, payload, timeout)
    }

    fn request_async(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<PendingReply, RequestError> {
        App::request_async(this, to, payload, timeout)
    }

    fn request_then(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
        callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        App::request_then(this, to, payload, timeout, callback)
    }

    fn open_stream(this: &App, to: &NodeId, timeout: Duration) -> Result<Stream, SendErrorKind> {
        App::open_stream(this, to, timeout)
    }

    fn streams(this: &App) -> &Receiver<Stream> {
        App::streams(this)
    }

    fn send_datagram(this: &App, to: &NodeId, payload: &[u8]) -> Result<(), DatagramError> {
        App::send_datagram(this, to, payload)
    }

    fn max_datagram_bytes(this: &App, to: &NodeId) -> Result<usize, DatagramError> {
        App::max_datagram_bytes(this, to)
    }

    fn datagrams(this: &App) -> &Receiver<Datagram> {
        App::datagrams(this)
    }

    fn dropped_datagrams(this: &App) -> u64 {
        App::dropped_datagrams(this)
    }

    fn messages(this: &App) -> &Receiver<Message> {
        App::messages(this)
    }

    fn inbox_bytes(this: &App) -> usize {
        App::inbox_bytes(this)
    }

    fn send_many(this: &App, to: &[NodeId], payload: &[u8], timeout: Duration) -> Delivery {
        App::send_many(this, to, payload, timeout)
    }

    fn broadcast(this: &App, payload: &[u8], timeout: Duration) -> Delivery {
        App::broadcast(this, payload, timeout)
    }

    fn on_message(
        this: &App,
        workers: usize,
        handler: impl Fn(Message) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_message(this, workers, handler)
    }

    fn on_request(
        this: &App,
        workers: usize,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_request(this, workers, handler)
    }

    fn on_request_later(
        this: &App,
        workers: usize,
        handler: impl Fn(Request, Responder) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_request_later(this, workers, handler)
    }

    fn on_request_inline(
        this: &App,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) {
        App::on_request_inline(this, handler)
    }

    fn on_message_inline(this: &App, handler: impl Fn(Message) + Send + Sync + 'static) {
        App::on_message_inline(this, handler)
    }

    fn handler_panics(this: &App) -> u64 {
        App::handler_panics(this)
    }
}

mod boot_id {
    use crate::*;

    fn from_slice(bytes: &[u8]) -> Option<BootId> {
        BootId::from_slice(bytes)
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
}

mod campaign {
    use crate::*;

    fn events(this: &Campaign) -> &Receiver<CampaignEvent> {
        Campaign::events(this)
    }

    fn wait(this: &Campaign, timeout: Duration) -> Result<Lease, LeaseError> {
        Campaign::wait(this, timeout)
    }

    fn waiting_for(this: &Campaign) -> Option<LeaseError> {
        Campaign::waiting_for(this)
    }
}

mod certificate_authority {
    use crate::*;

    fn new(cluster: &ClusterName, valid_for: Duration) -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::new(cluster, valid_for)
    }

    fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::from_pem(certificate_pem, key_pem)
    }

    fn cluster(this: &CertificateAuthority) -> &ClusterName {
        CertificateAuthority::cluster(this)
    }

    fn certificate_pem(this: &CertificateAuthority) -> String {
        CertificateAuthority::certificate_pem(this)
    }

    fn key_pem(this: &CertificateAuthority) -> String {
        CertificateAuthority::key_pem(this)
    }

    fn identity(
        this: &CertificateAuthority,
        node: &NodeId,
        valid_for: Duration,
    ) -> Result<Identity, CaError> {
        CertificateAuthority::identity(this, node, valid_for)
    }

    fn issue(
        this: &CertificateAuthority,
        node: &NodeId,
        valid_for: Duration,
    ) -> Result<Issued, CaError> {
        CertificateAuthority::issue(this, node, valid_for)
    }

    fn join_token(
        this: &CertificateAuthority,
        scope: &TokenScope,
        valid_for: Duration,
    ) -> Result<JoinToken, CaError> {
        CertificateAuthority::join_token(this, scope, valid_for)
    }
}

mod certificate_source {
    use crate::*;

    fn as_str(this: CertificateSource) -> &'static str {
        this.as_str()
    }
}

mod close_code {
    use crate::*;

    fn to_wire(this: CloseCode) -> u64 {
        CloseCode::to_wire(this)
    }

    fn from_wire(code: u64) -> CloseCode {
        CloseCode::from_wire(code)
    }
}

mod close_reason {
    use crate::*;

    fn kind(this: &CloseReason) -> &'static str {
        CloseReason::kind(this)
    }

    fn is_fault(this: &CloseReason) -> bool {
        CloseReason::is_fault(this)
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

mod connection_state {
    use crate::*;

    fn as_str(this: ConnectionState) -> &'static str {
        this.as_str()
    }
}

mod doubt {
    use crate::*;

    fn as_str(this: Doubt) -> &'static str {
        this.as_str()
    }
}

mod drop_reason {
    use crate::*;

    fn as_str(this: DropReason) -> &'static str {
        this.as_str()
    }
}

mod durations {
    use crate::*;

    fn count(this: &Durations) -> u64 {
        Durations::count(this)
    }

    fn sum(this: &Durations) -> Duration {
        Durations::sum(this)
    }

    fn intervals(this: &Durations) -> impl Iterator<Item = (Option<Duration>, u64)> + '_ {
        Durations::intervals(this)
    }

    fn quantile(this: &Durations, share: f64) -> Option<Duration> {
        Durations::quantile(this, share)
    }

    fn merge(this: &mut Durations, other: &Durations) {
        Durations::merge(this, other)
    }

    fn since(this: &Durations, earlier: &Durations) -> Durations {
        Durations::since(this, earlier)
    }
}

mod enrollment {
    use crate::*;

    fn new(token: JoinToken) -> Enrollment {
        Enrollment::new(token)
    }

    fn seeds(this: Enrollment, seeds: impl IntoIterator<Item = impl Into<String>>) -> Enrollment {
        Enrollment::seeds(this, seeds)
    }

    fn dir(this: Enrollment, path: impl Into<PathBuf>) -> Enrollment {
        Enrollment::dir(this, path)
    }

    fn expect_node(this: Enrollment, node: NodeId) -> Enrollment {
        Enrollment::expect_node(this, node)
    }

    fn identity(this: &Enrollment, timeout: Duration) -> Result<Identity, EnrollError> {
        Enrollment::identity(this, timeout)
    }
}

mod event_kind {
    use crate::*;

    fn name(this: &EventKind) -> &'static str {
        EventKind::name(this)
    }

    fn node(this: &EventKind) -> Option<&NodeId> {
        EventKind::node(this)
    }

    fn reason(this: &EventKind) -> Option<&str> {
        EventKind::reason(this)
    }
}

mod events {
    use crate::*;

    fn recv(this: &Events) -> Option<Event> {
        Events::recv(this)
    }

    fn next_within(this: &Events, timeout: Duration) -> ControlFlow<(), Option<Event>> {
        Events::next_within(this, timeout)
    }

    fn recv_timeout(this: &Events, timeout: Duration) -> Option<Event> {
        Events::recv_timeout(this, timeout)
    }

    fn try_recv(this: &Events) -> Option<Event> {
        Events::try_recv(this)
    }

    fn receiver(this: &Events) -> &Receiver<Event> {
        Events::receiver(this)
    }
}

mod fingerprint {
    use crate::*;

    fn of_node(node: &NodeId) -> Fingerprint {
        Fingerprint::of_node(node)
    }
}

mod identity {
    use crate::*;

    fn from_pem(
        certificate: &[u8],
        key: &[u8],
        authority: &[u8],
    ) -> Result<Identity, IdentityError> {
        Identity::from_pem(certificate, key, authority)
    }

    fn from_files(
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        authority: impl AsRef<Path>,
    ) -> Result<Identity, IdentityError> {
        Identity::from_files(certificate, key, authority)
    }

    fn from_dir(dir: impl AsRef<Path>) -> Result<Identity, IdentityError> {
        Identity::from_dir(dir)
    }

    fn trusting_ca(this: &Identity, pem: &[u8]) -> Result<Identity, IdentityError> {
        Identity::trusting_ca(this, pem)
    }

    fn source(this: &Identity) -> CertificateSource {
        Identity::source(this)
    }

    fn node(this: &Identity) -> &NodeId {
        Identity::node(this)
    }

    fn cluster(this: &Identity) -> &ClusterName {
        Identity::cluster(this)
    }

    fn certificate_name(this: &Identity) -> String {
        Identity::certificate_name(this)
    }

    fn fingerprint(this: &Identity) -> [u8; 32] {
        Identity::fingerprint(this)
    }

    fn not_before(this: &Identity) -> SystemTime {
        Identity::not_before(this)
    }

    fn not_after(this: &Identity) -> SystemTime {
        Identity::not_after(this)
    }

    fn renewal_due(this: &Identity) -> SystemTime {
        Identity::renewal_due(this)
    }

    fn check(this: &Identity, now: SystemTime) -> Result<(), IdentityError> {
        Identity::check(this, now)
    }

    fn derive_key(this: &Identity, label: &str) -> [u8; 32] {
        Identity::derive_key(this, label)
    }

    fn from_secret(secret: &Secret, node: &NodeId) -> Result<Identity, IdentityError> {
        Identity::from_secret(secret, node)
    }

    fn trusting_secret(this: &Identity, secret: &Secret) -> Result<Identity, IdentityError> {
        Identity::trusting_secret(this, secret)
    }
}

mod issuer_refusal {
    use crate::*;

    fn as_str(this: IssuerRefusal) -> &'static str {
        this.as_str()
    }

    fn is_final(this: IssuerRefusal) -> bool {
        IssuerRefusal::is_final(this)
    }
}

mod join_token {
    use crate::*;

    fn from_bytes(text: &[u8]) -> Result<JoinToken, CredentialError> {
        JoinToken::from_bytes(text)
    }

    fn cluster(this: &JoinToken) -> &ClusterName {
        JoinToken::cluster(this)
    }

    fn scope(this: &JoinToken) -> &TokenScope {
        JoinToken::scope(this)
    }

    fn expires(this: &JoinToken) -> SystemTime {
        JoinToken::expires(this)
    }

    fn fingerprint(this: &JoinToken) -> Fingerprint {
        JoinToken::fingerprint(this)
    }

    fn expose(this: &JoinToken) -> String {
        JoinToken::expose(this)
    }
}

mod keys {
    use crate::*;

    fn is_settled(this: &Keys) -> bool {
        Keys::is_settled(this)
    }
}

mod lease {
    use crate::*;

    fn name(this: &Lease) -> &str {
        Lease::name(this)
    }

    fn is_held(this: &Lease) -> bool {
        Lease::is_held(this)
    }

    fn remaining(this: &Lease) -> Duration {
        Lease::remaining(this)
    }

    fn lost(this: &Lease) -> &Receiver<Infallible> {
        Lease::lost(this)
    }

    fn loss(this: &Lease) -> Option<LeaseLoss> {
        Lease::loss(this)
    }

    fn fencing_token(this: &Lease) -> u64 {
        Lease::fencing_token(this)
    }

    fn fence(this: &Lease) -> u64 {
        Lease::fence(this)
    }
}

mod lease_state {
    use crate::*;

    fn holder(this: &LeaseState) -> Option<&LeaseHolder> {
        LeaseState::holder(this)
    }
}

mod lease_watch {
    use crate::*;

    fn changes(this: &LeaseWatch) -> &Receiver<LeaseState> {
        LeaseWatch::changes(this)
    }

    fn state(this: &LeaseWatch) -> LeaseState {
        LeaseWatch::state(this)
    }
}

mod member_info {
    use crate::*;

    fn apps(this: &MemberInfo) -> Option<&[String]> {
        MemberInfo::apps(this)
    }
}

mod member_status {
    use crate::*;

    fn as_str(this: MemberStatus) -> &'static str {
        this.as_str()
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

    fn join(
        this: &Node,
        seeds: &[impl AsRef<str>],
        timeout: Duration,
    ) -> Result<usize, CommandError> {
        Node::join(this, seeds, timeout)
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

    fn figures(this: &Node) -> Stats {
        Node::figures(this)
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

mod pending_reply {
    use crate::*;

    fn wait(this: PendingReply) -> Result<Vec<u8>, RequestError> {
        PendingReply::wait(this)
    }

    fn wait_ready(this: &PendingReply, timeout: Duration) -> bool {
        PendingReply::wait_ready(this, timeout)
    }

    fn is_ready(this: &PendingReply) -> bool {
        PendingReply::is_ready(this)
    }
}

mod query_filter {
    use crate::*;

    fn all() -> QueryFilter {
        QueryFilter::all()
    }

    fn node(this: QueryFilter, node: NodeId) -> QueryFilter {
        QueryFilter::node(this, node)
    }

    fn tag(this: QueryFilter, key: impl Into<String>, value: impl Into<String>) -> QueryFilter {
        QueryFilter::tag(this, key, value)
    }

    fn matches(this: &QueryFilter, node: &NodeId, tags: &BTreeMap<String, String>) -> bool {
        QueryFilter::matches(this, node, tags)
    }
}

mod query_responder {
    use crate::*;

    fn deadline(this: &QueryResponder) -> Instant {
        QueryResponder::deadline(this)
    }

    fn reply(this: QueryResponder, outcome: Result<Vec<u8>, String>) {
        QueryResponder::reply(this, outcome)
    }
}

mod request {
    use crate::*;

    fn deadline(this: &Request) -> Instant {
        Request::deadline(this)
    }

    fn is_given_up(this: &Request) -> bool {
        Request::is_given_up(this)
    }
}

mod request_error {
    use crate::*;

    fn may_have_run(this: &RequestError) -> bool {
        RequestError::may_have_run(this)
    }
}

mod request_outcome {
    use crate::*;

    fn as_str(this: RequestOutcome) -> &'static str {
        this.as_str()
    }
}

mod responder {
    use crate::*;

    fn reply(this: Responder, outcome: Result<Vec<u8>, String>) {
        Responder::reply(this, outcome)
    }
}

mod secret {
    use crate::*;

    fn generate(cluster: &ClusterName) -> io::Result<Secret> {
        Secret::generate(cluster)
    }

    fn parse_list(text: &[u8]) -> Result<Vec<Secret>, CredentialError> {
        Secret::parse_list(text)
    }

    fn cluster(this: &Secret) -> &ClusterName {
        Secret::cluster(this)
    }

    fn expose(this: &Secret) -> String {
        Secret::expose(this)
    }
}

mod seed_info {
    use crate::*;

    fn trouble(this: &SeedInfo) -> Option<&str> {
        SeedInfo::trouble(this)
    }

    fn is_this_node(this: &SeedInfo) -> bool {
        SeedInfo::is_this_node(this)
    }
}

mod side {
    use crate::*;

    fn as_str(this: Side) -> &'static str {
        this.as_str()
    }
}

mod state {
    use crate::*;

    fn set(this: &State, key: &str, value: impl AsRef<[u8]>) -> Result<(), StateError> {
        State::set(this, key, value)
    }

    fn remove(this: &State, key: &str) -> Result<bool, StateError> {
        State::remove(this, key)
    }

    fn update<T>(
        this: &State,
        change: impl FnOnce(&mut StateUpdate) -> T,
    ) -> Result<T, StateError> {
        State::update(this, change)
    }

    fn get(this: &State, node: &NodeId, key: &str) -> Option<Bytes> {
        State::get(this, node, key)
    }

    fn scan(this: &State, prefix: &str) -> Vec<StateEntry> {
        State::scan(this, prefix)
    }

    fn watch(this: &State, prefix: &str) -> StateWatch {
        State::watch(this, prefix)
    }

    fn wait_synced(this: &State, timeout: Duration) -> Result<(), StateError> {
        State::wait_synced(this, timeout)
    }

    fn stats(this: &State) -> StateStats {
        State::stats(this)
    }
}

mod state_entry {
    use crate::*;

    fn text(this: &StateEntry) -> Option<&str> {
        StateEntry::text(this)
    }
}

mod state_update {
    use crate::*;

    fn get(this: &StateUpdate, key: &str) -> Option<Bytes> {
        StateUpdate::get(this, key)
    }

    fn set(this: &mut StateUpdate, key: &str, value: impl AsRef<[u8]>) {
        StateUpdate::set(this, key, value)
    }

    fn remove(this: &mut StateUpdate, key: &str) -> bool {
        StateUpdate::remove(this, key)
    }

    fn remove_prefix(this: &mut StateUpdate, prefix: &str) {
        StateUpdate::remove_prefix(this, prefix)
    }
}

mod state_watch {
    use crate::*;

    fn try_recv(this: &StateWatch) -> Result<Vec<StateChange>, TryRecvError> {
        StateWatch::try_recv(this)
    }

    fn recv_timeout(
        this: &StateWatch,
        timeout: Duration,
    ) -> Result<Vec<StateChange>, RecvTimeoutError> {
        StateWatch::recv_timeout(this, timeout)
    }

    fn ready(this: &StateWatch) -> &Receiver<()> {
        StateWatch::ready(this)
    }
}

mod status {
    use crate::*;

    fn scheduling_lag(this: &Status) -> Duration {
        Status::scheduling_lag(this)
    }

    fn dropped(this: &Status) -> DroppedCounts {
        Status::dropped(this)
    }

    fn certificate_valid_from(this: &Status) -> SystemTime {
        Status::certificate_valid_from(this)
    }

    fn certificate_expires(this: &Status) -> SystemTime {
        Status::certificate_expires(this)
    }

    fn renewal_due(this: &Status) -> SystemTime {
        Status::renewal_due(this)
    }

    fn is_alone(this: &Status) -> bool {
        Status::is_alone(this)
    }
}

mod stream {
    use crate::*;

    fn peer(this: &Stream) -> &NodeId {
        Stream::peer(this)
    }

    fn set_read_timeout(this: &Stream, timeout: Option<Duration>) {
        Stream::set_read_timeout(this, timeout)
    }

    fn set_write_timeout(this: &Stream, timeout: Option<Duration>) {
        Stream::set_write_timeout(this, timeout)
    }

    fn write_bytes(this: &Stream, bytes: &mut Bytes) -> io::Result<()> {
        Stream::write_bytes(this, bytes)
    }

    fn finish(this: &Stream) {
        Stream::finish(this)
    }

    fn reset(this: &Stream, code: u64) {
        Stream::reset(this, code)
    }

    fn stop(this: &Stream) {
        Stream::stop(this)
    }

    fn try_clone(this: &Stream) -> Stream {
        Stream::try_clone(this)
    }
}

mod weak_node {
    use crate::*;

    fn upgrade(this: &WeakNode) -> Option<Node> {
        WeakNode::upgrade(this)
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
