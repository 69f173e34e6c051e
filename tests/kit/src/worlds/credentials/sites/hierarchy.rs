//! The CAs of a company: two roots, and for each site a CA of its own, which may be below that of a
//! region.

use std::collections::BTreeSet;

use nodosum::{
    CaId, Fingerprint, Identity, NodeId,
    unversioned::{
        Rng,
        credentials::Denials,
        trust::{self, Bundle},
    },
};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType, IsCa, KeyPair,
};

use crate::worlds::{credentials::pki::new_key, random::Draw as _};

/// More than a node keeps of another member's CA.
const OVERSIZE_BYTES: usize = 4_200;

/// The example arc of RFC 5612.
const EXAMPLE_OID: &[u64] = &[1, 3, 6, 1, 4, 1, 32_473, 1];

pub(super) struct Authority {
    params: CertificateParams,
    signer: CertifiedIssuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str, parent: Option<&Self>, is_oversized: bool) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = parent.is_some();
        if is_oversized {
            let filler = CustomExtension::from_oid_content(EXAMPLE_OID, vec![0; OVERSIZE_BYTES]);
            params.custom_extensions.push(filler);
        }

        let signer = match parent {
            Some(parent) => CertifiedIssuer::signed_by(params.clone(), new_key(), &parent.signer),
            None => CertifiedIssuer::self_signed(params.clone(), new_key()),
        };
        Self {
            params,
            signer: signer.unwrap(),
        }
    }

    pub(super) fn id(&self) -> CaId {
        let bundle = Bundle::from_pem(self.signer.pem().as_bytes());
        bundle.unwrap().ids()[0]
    }

    /// Returns the entries of a deny-list that name this CA's key.
    pub(super) fn denial(&self) -> BTreeSet<Fingerprint> {
        denial_of(self.signer.der())
    }

    fn cross_signed_by(&self, root: &Self) -> String {
        let certificate = self.params.signed_by(self.signer.key(), &root.signer);
        certificate.unwrap().pem()
    }
}

pub(super) fn denial_of(der: &[u8]) -> BTreeSet<Fingerprint> {
    let listed = BTreeSet::from([Fingerprint(trust::fingerprint(der))]);
    let mut denials = Denials::default();
    denials.replace(listed, [der].into_iter());
    BTreeSet::clone(&denials.all())
}

pub(super) struct Site {
    pub(super) ca: Authority,
    pub(super) region: Option<Authority>,
    pub(super) is_oversized: bool,
    /// The certificate that the new root has made for the highest CA of the site.
    cross_signed: String,
}

/// Which roots a host's files have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    OldRoot,
    BothRoots,
    CrossSigned,
    NewRoot,
}

/// A host's certificate and key, which stay the same for the whole run.
pub(super) struct Leaf {
    pub(super) site: usize,
    certificate: String,
    key: String,
    /// True if its file ends with the site's CA. That is enough where `ca.pem` has that CA.
    omits_region: bool,
}

pub(super) struct Hierarchy {
    old_root: Authority,
    pub(super) new_root: Authority,
    pub(super) sites: Vec<Site>,
    /// True if `ca.pem` has the CAs of the sites beside the root.
    pub(super) trusts_sites: bool,
}

impl Hierarchy {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let old_root = Authority::new("old root", None, false);
        let new_root = Authority::new("new root", None, false);
        let trusts_sites = rng.one_in(4);

        let mut sites = Vec::new();
        for number in 0..2 + rng.index(2) {
            let region = (trusts_sites || rng.one_in(3))
                .then(|| Authority::new(&format!("region {number}"), Some(&old_root), false));
            let is_oversized = !trusts_sites && rng.one_in(5);
            let parent = region.as_ref().unwrap_or(&old_root);
            let ca = Authority::new(&format!("site {number}"), Some(parent), is_oversized);

            sites.push(Site {
                cross_signed: region.as_ref().unwrap_or(&ca).cross_signed_by(&new_root),
                ca,
                region,
                is_oversized,
            });
        }

        Self {
            old_root,
            new_root,
            sites,
            trusts_sites,
        }
    }

    pub(super) fn certify(&self, node: &NodeId, site: usize, is_first_of_site: bool) -> Leaf {
        let mut params = CertificateParams::new([format!("{node}.sim.nodosum")]).unwrap();
        params.use_authority_key_identifier_extension = true;

        let key = new_key();
        let certificate = params.signed_by(&key, &self.sites[site].ca.signer);
        Leaf {
            site,
            certificate: certificate.unwrap().pem(),
            key: key.serialize_pem(),
            omits_region: self.trusts_sites && !is_first_of_site,
        }
    }

    /// Returns what a node reads from its files.
    pub(super) fn identity(&self, leaf: &Leaf, stage: Stage) -> Identity {
        let site = &self.sites[leaf.site];
        let mut cas = vec![site.ca.signer.pem()];
        if let Some(region) = &site.region
            && !leaf.omits_region
        {
            cas.push(region.signer.pem());
        }
        if stage >= Stage::CrossSigned {
            cas.pop();
            cas.push(site.cross_signed.clone());
        }

        let mut trusted = String::new();
        if stage < Stage::NewRoot {
            trusted += &self.old_root.signer.pem();
        }
        if stage > Stage::OldRoot {
            trusted += &self.new_root.signer.pem();
        }
        if self.trusts_sites {
            trusted.extend(self.sites.iter().map(|site| site.ca.signer.pem()));
        }

        let chain = leaf.certificate.clone() + &cas.concat();
        Identity::from_pem(chain.as_bytes(), leaf.key.as_bytes(), trusted.as_bytes()).unwrap()
    }
}
