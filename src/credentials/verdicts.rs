//! Lets a guest follow the denials of the members, so that it needs no deny-list of its own.
//!
//! The entries of a list are hashes, and a member cannot tell which of them concern guests. So it
//! does not hand them out. The guest instead shows it the certificate of another member, and asks.
//! That also works if the member has never met the denied one. If no member has a list, the guest
//! asks nothing.
//!
//! - The guest refuses a member when more than half of the others deny it. The others are those
//!   that it is connected to, or those in the views of the deniers if these are more.
//! - A single denier counts only in a cluster of two. The accused must agree that there is no third
//!   member, and must not deny the denier. So a thief cannot hide a member by saying that the two
//!   are alone.
//! - The guest admits the member again when at least half of the others say that they do not deny
//!   it. Silence changes nothing, so a refusal outlasts a restart and an outage of the members.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::BASE64;

use crate::{
    names::{ConnectionId, Fingerprint, NodeId},
    trust,
    wire::denials::{Finding, Inquiry, ListSummary},
};

/// How many members the guest asks about a connected one, until one of them denies it. Asking all
/// about all would cost megabytes in a cluster of a hundred.
const PANEL: usize = 8;

/// The maximum number of unanswered inquiries on a connection. They fit into its control stream.
const MAX_IN_FLIGHT: usize = 8;

/// The maximum number of refused members. Beyond that, the guest forgets the oldest refusal, and
/// asks again if that member connects.
pub(crate) const MAX_REFUSED: usize = 256;

/// What the members have told a guest about each other, and whom it refuses for that.
#[derive(Debug, Default)]
pub struct Verdicts {
    members: BTreeMap<ConnectionId, Witness>,
    /// The oldest comes first.
    refused: Vec<Subject>,
    needs_review: bool,
}

/// A member that the guest may ask about.
#[derive(Debug, Clone)]
struct Subject {
    node: NodeId,
    key: Fingerprint,
    certificate: Fingerprint,
    inquiry: Inquiry,
}

/// A connected member.
#[derive(Debug)]
struct Witness {
    subject: Subject,
    /// `None` if its version answers no inquiries.
    list: Option<ListSummary>,
    /// The number of members in its view, with itself.
    view_size: Option<usize>,
    in_flight: BTreeSet<Fingerprint>,
    findings: BTreeMap<Fingerprint, bool>,
}

/// What the guest must do after a [`review`](Verdicts::review).
#[derive(Debug, Default)]
pub struct Review {
    /// The frames to send.
    pub inquiries: Vec<(ConnectionId, Inquiry)>,
    /// The members that it refuses from now on.
    pub refused: Vec<NodeId>,
    /// The members that it admits again.
    pub admitted: Vec<NodeId>,
}

impl Subject {
    fn of(chain: &[Vec<u8>]) -> Option<Self> {
        let leaf = chain.first()?;
        Some(Self {
            node: trust::certified_names(leaf).ok()?.0,
            key: trust::ids_of(leaf)?.key,
            certificate: Fingerprint(trust::fingerprint(leaf)),
            inquiry: Inquiry::about(chain),
        })
    }
}

impl Witness {
    fn has_entries(&self) -> bool {
        self.list.is_some_and(|list| list.entries > 0)
    }

    /// Returns `None` if the member has not said.
    fn denies(&self, subject: &Subject) -> Option<bool> {
        if self.list?.entries == 0 {
            return Some(false);
        }
        self.findings.get(&subject.certificate).copied()
    }
}

impl Verdicts {
    /// Reads what [`notes`](Self::notes) has written. Skips damaged lines.
    pub fn from_notes(text: &str) -> Self {
        let mut refused = Vec::new();
        for line in text.lines().take(MAX_REFUSED) {
            let chain: Result<Vec<_>, _> = line
                .split(' ')
                .map(|word| BASE64.decode(word.as_bytes()))
                .collect();
            refused.extend(chain.ok().as_deref().and_then(Subject::of));
        }
        Self {
            refused,
            ..Self::default()
        }
    }

    /// Returns a line for each refused member, with its certificates.
    pub fn notes(&self) -> String {
        let mut text = String::new();
        for subject in &self.refused {
            let chain = &subject.inquiry.chain;
            let words: Vec<String> = chain.iter().map(|der| BASE64.encode(der)).collect();
            text += &words.join(" ");
            text.push('\n');
        }
        text
    }

    /// Returns the keys of the refused members.
    pub fn keys(&self) -> BTreeSet<Fingerprint> {
        self.refused.iter().map(|subject| subject.key).collect()
    }

    /// Notes a connection to a member that has shown `chain`, and `list` in its HELLO.
    pub fn handle_up(
        &mut self,
        connection: ConnectionId,
        chain: &[Vec<u8>],
        list: Option<ListSummary>,
    ) {
        let Some(subject) = Subject::of(chain) else {
            return;
        };
        let witness = Witness {
            subject,
            list,
            view_size: None,
            in_flight: BTreeSet::new(),
            findings: BTreeMap::new(),
        };
        self.members.insert(connection, witness);
        self.needs_review = true;
    }

    /// Notes the end of a connection.
    pub fn handle_down(&mut self, connection: ConnectionId) {
        self.needs_review |= self.members.remove(&connection).is_some();
    }

    /// Notes what a member's list is now.
    pub fn handle_list(&mut self, connection: ConnectionId, list: ListSummary) {
        if let Some(witness) = self.members.get_mut(&connection)
            && witness.list != Some(list)
        {
            witness.list = Some(list);
            witness.findings.clear();
            self.needs_review = true;
        }
    }

    /// Notes how many members, living or dead, a member's view has.
    pub fn handle_view(&mut self, connection: ConnectionId, size: usize) {
        if let Some(witness) = self.members.get_mut(&connection) {
            self.needs_review |= witness.view_size.replace(size) != Some(size);
        }
    }

    /// Notes the answer to an inquiry. Ignores one that nobody has asked for.
    pub fn handle_finding(&mut self, connection: ConnectionId, finding: &Finding) {
        if let Some(witness) = self.members.get_mut(&connection)
            && let Ok(certificate) = finding.certificate.as_slice().try_into().map(Fingerprint)
            && witness.in_flight.remove(&certificate)
        {
            witness.findings.insert(certificate, finding.is_denied);
            self.needs_review = true;
        }
    }

    /// Draws the conclusions from all inputs so far.
    pub fn review(&mut self) -> Review {
        let mut review = Review::default();
        if !std::mem::take(&mut self.needs_review) {
            return review;
        }
        if self.refused.is_empty() && !self.members.values().any(Witness::has_entries) {
            return review;
        }

        for subject in std::mem::take(&mut self.refused) {
            if self.is_cleared(&subject) {
                review.admitted.push(subject.node);
            } else {
                self.refused.push(subject);
            }
        }

        while let Some(subject) = self.next_to_refuse() {
            // Its word about the others ends here, although its connection is still closing.
            self.members.retain(|_, it| it.subject.key != subject.key);
            if self.refused.len() == MAX_REFUSED {
                self.refused.remove(0);
            }
            review.refused.push(subject.node.clone());
            self.refused.push(subject);
        }

        self.forget_old_findings();
        review.inquiries = self.inquire();
        review
    }

    fn next_to_refuse(&self) -> Option<Subject> {
        let accused = self.accused();
        self.members
            .values()
            .filter(|witness| accused.contains(&witness.subject.certificate))
            .find(|witness| self.is_convicted(witness))
            .map(|witness| witness.subject.clone())
    }

    /// Returns the certificates that at least one member denies.
    fn accused(&self) -> BTreeSet<Fingerprint> {
        self.members
            .values()
            .flat_map(|witness| &witness.findings)
            .filter(|(_, is_denied)| **is_denied)
            .map(|(certificate, _)| *certificate)
            .collect()
    }

    fn is_convicted(&self, accused: &Witness) -> bool {
        let (deniers, others) = self.count(&accused.subject, true);
        if 2 * deniers.len() <= others {
            return false;
        }
        let [denier] = deniers[..] else {
            return true;
        };
        accused.view_size.is_some_and(|size| size <= 2)
            && accused.denies(&denier.subject) == Some(false)
    }

    fn is_cleared(&self, subject: &Subject) -> bool {
        let (defenders, others) = self.count(subject, false);
        !defenders.is_empty() && 2 * defenders.len() >= others
    }

    /// Returns the members that give `answer` about `subject`, and the number of all that could.
    fn count(&self, subject: &Subject, answer: bool) -> (Vec<&Witness>, usize) {
        let mut connected = BTreeSet::new();
        let mut agreeing = BTreeMap::new();
        for witness in self.members.values() {
            let node = &witness.subject.node;
            if *node == subject.node {
                continue;
            }
            connected.insert(node);
            if witness.view_size.is_some() && witness.denies(subject) == Some(answer) {
                agreeing.insert(node, witness);
            }
        }

        // With the largest view, one liar could raise the bar for all.
        let in_views = agreeing.values().filter_map(|it| it.view_size).min();
        let others = connected.len().max(in_views.unwrap_or_default());
        (agreeing.into_values().collect(), others)
    }

    fn forget_old_findings(&mut self) {
        let connected = self.members.values().map(|witness| &witness.subject);
        let current: BTreeSet<Fingerprint> = connected
            .chain(&self.refused)
            .map(|subject| subject.certificate)
            .collect();
        for witness in self.members.values_mut() {
            witness.findings.retain(|it, _| current.contains(it));
        }
    }

    fn inquire(&mut self) -> Vec<(ConnectionId, Inquiry)> {
        let accused = self.accused();
        let mut with_lists = Vec::new();
        for (connection, witness) in &self.members {
            if witness.has_entries() {
                with_lists.push(*connection);
            }
        }

        // Each panel begins at another member, so that they share the work.
        let mut wanted = Vec::new();
        for (index, Witness { subject, .. }) in self.members.values().enumerate() {
            let mut size = with_lists.len();
            if !accused.contains(&subject.certificate) {
                size = size.min(PANEL);
            }
            let panel = (0..size).map(|seat| with_lists[(index + seat) % with_lists.len()]);
            wanted.extend(panel.map(|connection| (connection, subject)));
        }
        for subject in &self.refused {
            wanted.extend(with_lists.iter().map(|connection| (*connection, subject)));
        }

        let mut due: BTreeMap<ConnectionId, BTreeMap<Fingerprint, Inquiry>> = BTreeMap::new();
        for (connection, subject) in wanted {
            let witness = &self.members[&connection];
            let due = due.entry(connection).or_default();
            if witness.subject.node != subject.node
                && witness.denies(subject).is_none()
                && !witness.in_flight.contains(&subject.certificate)
                && witness.in_flight.len() + due.len() < MAX_IN_FLIGHT
            {
                due.insert(subject.certificate, subject.inquiry.clone());
            }
        }

        let mut inquiries = Vec::new();
        for (connection, witness) in &mut self.members {
            for (certificate, inquiry) in due.remove(connection).unwrap_or_default() {
                witness.in_flight.insert(certificate);
                inquiries.push((*connection, inquiry));
            }
        }
        inquiries
    }
}

#[cfg(feature = "ca")]
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ca::CertificateAuthority;

    /// A guest, and members that answer from their lists.
    struct Scene {
        guest: Verdicts,
        certificates: Vec<Vec<u8>>,
        lists: BTreeMap<usize, Vec<usize>>,
        inquiries: usize,
    }

    impl Scene {
        fn new(members: usize) -> Self {
            let hour = Duration::from_secs(3_600);
            let ca = CertificateAuthority::new(&"shop".parse().unwrap(), hour).unwrap();
            let certificates = (0..members)
                .map(|index| ca.identity(&format!("n{index}").parse().unwrap(), hour))
                .map(|identity| identity.unwrap().certificate_der().to_vec())
                .collect();
            Self {
                guest: Verdicts::default(),
                certificates,
                lists: BTreeMap::new(),
                inquiries: 0,
            }
        }

        fn connect(&mut self, member: usize, view_size: usize, denies: &[usize]) {
            let connection = ConnectionId(member as u64);
            let chain = [self.certificates[member].clone()];
            let list = ListSummary {
                digest: denies.iter().sum::<usize>() as u64,
                entries: denies.len() as u32,
            };
            self.lists.insert(member, denies.to_vec());
            self.guest.handle_up(connection, &chain, Some(list));
            self.guest.handle_view(connection, view_size);
        }

        /// Answers all inquiries, and returns whom the guest then refuses.
        fn refused(&mut self) -> Vec<&str> {
            loop {
                let inquiries = self.guest.review().inquiries;
                if inquiries.is_empty() {
                    let refused = self.guest.refused.iter();
                    return refused.map(|it| it.node.as_str()).collect();
                }
                for (connection, Inquiry { chain }) in inquiries {
                    let list = &self.lists[&(connection.0 as usize)];
                    let finding = Finding {
                        certificate: trust::fingerprint(&chain[0]).to_vec(),
                        is_denied: list.iter().any(|it| self.certificates[*it] == chain[0]),
                    };
                    self.guest.handle_finding(connection, &finding);
                    self.inquiries += 1;
                }
            }
        }
    }

    #[test]
    fn a_refusal_needs_most_of_the_others_and_outlasts_a_restart_until_they_lift_it() {
        let mut scene = Scene::new(3);
        scene.connect(2, 3, &[]);
        scene.connect(0, 2, &[2]);
        assert!(scene.refused().is_empty());
        scene.connect(1, 2, &[2]);
        assert_eq!(scene.refused(), ["n2"]);

        scene.guest = Verdicts::from_notes(&format!("damaged\n{}", scene.guest.notes()));
        assert_eq!(scene.refused(), ["n2"]);
        scene.connect(0, 3, &[]);
        assert_eq!(scene.refused(), ["n2"]);
        scene.connect(1, 3, &[]);
        assert!(scene.refused().is_empty());
    }

    #[test]
    fn one_member_of_three_hides_no_other_whatever_its_view_says() {
        for (honest_view, honest_list) in [(3, &[][..]), (2, &[2][..])] {
            let mut scene = Scene::new(3);
            scene.connect(2, 1, &[0, 1]);
            scene.connect(0, honest_view, honest_list);
            assert!(scene.refused().is_empty());
        }
    }

    #[test]
    fn in_a_cluster_of_two_the_other_member_decides() {
        let mut scene = Scene::new(2);
        scene.connect(1, 2, &[]);
        scene.connect(0, 1, &[1]);
        assert_eq!(scene.refused(), ["n1"]);
    }

    #[test]
    fn a_second_thief_cannot_shield_the_first_with_a_huge_view() {
        let mut scene = Scene::new(5);
        scene.connect(3, 5, &[]);
        scene.connect(4, 1_000, &[3]);
        for member in 0..3 {
            scene.connect(member, 4, &[3]);
        }
        assert_eq!(scene.refused(), ["n3"]);
    }

    #[test]
    fn inquiries_grow_with_the_members_and_not_with_their_pairs() {
        let mut scene = Scene::new(60);
        for member in 0..60 {
            scene.connect(member, 60, &[]);
        }
        assert!(scene.refused().is_empty());
        assert_eq!(scene.inquiries, 0);

        for member in 0..59 {
            scene.connect(member, 59, &[59]);
        }
        assert_eq!(scene.refused(), ["n59"]);
        assert!(scene.inquiries <= 60 * (PANEL + 1), "{}", scene.inquiries);
    }
}
