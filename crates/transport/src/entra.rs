//! Signing in to Microsoft Entra ID, by Microsoft's own library.
//!
//! What lives here: the library's credential for an identity. What does not: asking for tokens.
//! Invariant: no request is sent before the first token is needed.

use std::sync::Arc;

use azure_core::credentials::{Secret, TokenCredential};
use azure_core::http::ClientOptions;
use azure_identity::{
    AzureCliCredential, AzureCliCredentialOptions, ClientAssertionCredentialOptions,
    ClientSecretCredential, ClientSecretCredentialOptions, ManagedIdentityCredential,
    ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
    WorkloadIdentityCredentialOptions,
};
use postrider_core::{EntraCredential, Error, Result};

/// Builds the credential that fetches tokens for `identity`, with `http` for its requests.
///
/// # Errors
/// `Permanent` for an invalid id, or a missing or invalid environment variable.
pub fn build_entra_credential(
    identity: EntraCredential,
    http: ClientOptions,
) -> Result<Arc<dyn TokenCredential>> {
    // The error's sources may hold whole responses, so only its own message is kept.
    build(identity, http).map_err(|error| Error::permanent(format!("credential: {error}")))
}

fn build(
    identity: EntraCredential,
    client_options: ClientOptions,
) -> azure_core::Result<Arc<dyn TokenCredential>> {
    Ok(match identity {
        EntraCredential::ManagedIdentity { client_id } => {
            let user_assigned_id = client_id.map(UserAssignedId::ClientId);
            let options = ManagedIdentityCredentialOptions { user_assigned_id, client_options };
            ManagedIdentityCredential::new(Some(options))?
        }
        EntraCredential::WorkloadIdentity { tenant_id, client_id } => {
            WorkloadIdentityCredential::new(Some(WorkloadIdentityCredentialOptions {
                credential_options: ClientAssertionCredentialOptions { client_options },
                tenant_id,
                client_id,
                ..Default::default()
            }))?
        }
        EntraCredential::ClientSecret { tenant_id, client_id, client_secret } => {
            let secret = Secret::new(client_secret.expose().to_owned());
            let options = ClientSecretCredentialOptions { client_options };
            ClientSecretCredential::new(&tenant_id, client_id, secret, Some(options))?
        }
        EntraCredential::AzureCli { tenant_id } => {
            let options = AzureCliCredentialOptions { tenant_id, ..Default::default() };
            AzureCliCredential::new(Some(options))?
        }
    })
}
