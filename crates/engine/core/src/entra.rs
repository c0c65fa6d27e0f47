//! The identity with which a store or sink signs in to Microsoft Entra ID.
//!
//! Invariant: an [`EntraCredential`] holds everything that its kind of identity requires.

use crate::{Error, Result, Secret};

/// The identity that signs in to Microsoft Entra ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntraCredential {
    /// The managed identity of the virtual machine or App Service that runs this process.
    ManagedIdentity {
        /// The client id of a user-assigned identity; `None` for the system-assigned identity.
        client_id: Option<String>,
    },
    /// The identity of a Kubernetes pod.
    WorkloadIdentity {
        /// The directory's id; `None` takes it from the environment.
        tenant_id: Option<String>,
        /// The application's id; `None` takes it from the environment.
        client_id: Option<String>,
    },
    /// An application and its secret.
    ClientSecret {
        /// The directory's id.
        tenant_id: String,
        /// The application's id.
        client_id: String,
        /// The application's secret.
        client_secret: Secret,
    },
    /// The user who is signed in to the Azure CLI on this machine.
    AzureCli {
        /// The directory's id; `None` for the CLI's default.
        tenant_id: Option<String>,
    },
}

impl EntraCredential {
    /// The values of the setting `credential`.
    pub const KINDS: &[&str] =
        &["managed-identity", "workload-identity", "client-secret", "azure-cli"];

    /// Builds an identity from the settings `credential`, `tenant_id`, `client_id` and
    /// `client_secret`.
    ///
    /// # Errors
    /// `Permanent` if `credential` is not one of [`KINDS`](Self::KINDS), a required setting is
    /// missing, or `client_secret` would be unused. The message starts with the name of the
    /// setting.
    pub fn from_settings(
        credential: Option<&str>,
        tenant_id: Option<String>,
        client_id: Option<String>,
        client_secret: Option<Secret>,
    ) -> Result<Self> {
        let missing = |key| {
            Error::for_setting(key, "is missing")
                .with_remedy("credential = \"client-secret\" needs it")
        };
        match credential {
            Some("client-secret") => Ok(Self::ClientSecret {
                tenant_id: tenant_id.ok_or_else(|| missing("tenant_id"))?,
                client_id: client_id.ok_or_else(|| missing("client_id"))?,
                client_secret: client_secret.ok_or_else(|| missing("client_secret"))?,
            }),
            Some(_) if client_secret.is_some() => Err(Error::for_setting(
                "client_secret",
                "is only used with credential = \"client-secret\"",
            )),
            Some("managed-identity") => Ok(Self::ManagedIdentity { client_id }),
            Some("workload-identity") => Ok(Self::WorkloadIdentity { tenant_id, client_id }),
            Some("azure-cli") => Ok(Self::AzureCli { tenant_id }),
            _ => Err(Error::for_setting("credential", "is missing or unknown")
                .with_remedy(format!("auth = \"entra\" needs one of {}", Self::KINDS.join(", ")))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_secret_needs_and_takes_a_secret() {
        for &kind in EntraCredential::KINDS {
            let id = || Some("id".to_owned());
            let build = |secret| EntraCredential::from_settings(Some(kind), id(), id(), secret);
            assert_eq!(build(None).is_ok(), kind != "client-secret", "{kind}");
            assert_eq!(build(Some(Secret::new("s"))).is_ok(), kind == "client-secret", "{kind}");
        }
    }

    #[test]
    fn an_error_starts_with_the_setting_to_change() {
        for (kind, key) in [
            (None, "credential:"),
            (Some("x"), "credential:"),
            (Some("client-secret"), "tenant_id:"),
        ] {
            let error =
                EntraCredential::from_settings(kind, None, None, None).expect_err("refused");
            assert!(error.to_string().starts_with(key), "{error}");
        }
    }
}
