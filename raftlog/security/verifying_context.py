"""Creates the SSL contexts with which raftlog verifies servers."""

import ssl


def verifying_context(authority: str | None = None) -> ssl.SSLContext:
    """Return a client context that trusts these PEM certificates, or by default this machine's trust store.

    Raises:
        ssl.SSLError: ``authority`` contains no valid certificates.
    """
    context = ssl.create_default_context(cadata=authority)
    # Python's strict mode rejects an authority without a key usage, which a plain ``openssl req -x509`` does
    # not add. Kafka's clients accept such an authority. Signatures, dates and names are still verified.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
