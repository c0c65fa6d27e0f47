//! The settings for signing in to Microsoft Entra ID, which the adapters for Azure share.
//!
//! Invariant: a setting that would have no effect without `auth = "entra"` is refused.

use postrider_core::{EntraCredential, Error, Result, Secret};

use crate::Settings;

/// The identity for `auth = "entra"`. In Rust, pass an [`EntraCredential`] in its place.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct EntraConfig {
    /// The kind of identity that signs in. Required with `auth = "entra"`.
    #[setting(shape = Choice(EntraCredential::KINDS))]
    pub credential: Option<String>,
    /// With `auth = "entra"`: the tenant (directory) id.
    pub tenant_id: Option<String>,
    /// With `auth = "entra"`: the id of the application or of the managed identity.
    pub client_id: Option<String>,
    /// With `credential = "client-secret"`: the application's secret.
    pub client_secret: Option<Secret>,
}

impl EntraConfig {
    /// Returns the identity that the settings describe.
    ///
    /// # Errors
    /// `Permanent` if a setting is missing or would have no effect. The message starts with that
    /// setting's name.
    pub fn to_credential(&self) -> Result<EntraCredential> {
        let Self { credential, tenant_id, client_id, client_secret } = self.clone();
        EntraCredential::from_settings(credential.as_deref(), tenant_id, client_id, client_secret)
    }

    /// Checks that the settings describe an identity if Entra ID is used, and are absent otherwise.
    ///
    /// # Errors
    /// `Permanent`. The message starts with the name of the wrong setting.
    pub fn check(&self, is_used: bool) -> Result<()> {
        if is_used {
            return self.to_credential().map(drop);
        }
        let key = match self {
            Self { credential: Some(_), .. } => "credential",
            Self { tenant_id: Some(_), .. } => "tenant_id",
            Self { client_id: Some(_), .. } => "client_id",
            Self { client_secret: Some(_), .. } => "client_secret",
            _ => return Ok(()),
        };
        Err(Error::permanent(format!("{key} is only used with auth = \"entra\"")).with_key(key))
    }
}

impl From<EntraCredential> for EntraConfig {
    fn from(credential: EntraCredential) -> Self {
        use EntraCredential::{AzureCli, ClientSecret, ManagedIdentity, WorkloadIdentity};

        let of_kind = |kind| Self::new().credential(kind);
        match credential {
            ManagedIdentity { client_id } => Self { client_id, ..of_kind("managed-identity") },
            WorkloadIdentity { tenant_id, client_id } => {
                Self { tenant_id, client_id, ..of_kind("workload-identity") }
            }
            ClientSecret { tenant_id, client_id, client_secret } => of_kind("client-secret")
                .tenant_id(tenant_id)
                .client_id(client_id)
                .client_secret(client_secret),
            AzureCli { tenant_id } => Self { tenant_id, ..of_kind("azure-cli") },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_credential_survives_the_way_through_its_keys() {
        for &kind in EntraCredential::KINDS {
            let mut keys = EntraConfig::new().credential(kind).tenant_id("t").client_id("c");
            keys.client_secret = (kind == "client-secret").then(|| "s".into());
            let credential = keys.to_credential().expect(kind);
            let again = EntraConfig::from(credential.clone()).to_credential().expect(kind);
            assert_eq!(again, credential);
            assert!(keys.check(false).is_err());
        }
    }
}
