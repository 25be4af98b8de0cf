"""The protocol that ``BytesTransport`` runs over an exchange of bytes."""
