"""SASL logins: SaslHandshake selects the mechanism, and SaslAuthenticate carries its messages (KIP-152).

A client that uses SaslHandshake version 0 sends the mechanism's messages as raw tokens, without request
headers. A client may re-authenticate on the same connection, as the same user, before its token expires
(KIP-368). It keeps its identity in the meantime. After a failed login, the connection is closed once the
response has been sent.
"""

import datetime
from typing import Any

from kio.schema.errors import ErrorCode

from raftlog.errors import AuthenticationFailed
from raftlog.kafka.entities import response_to
from raftlog.kafka.session import Session


async def sasl_handshake(session: Session, request: Any) -> Any:
    logins = session.logins
    mechanisms = logins.mechanisms(is_encrypted=session.is_encrypted)
    error = ErrorCode.none
    try:
        session.login_attempt = logins.begin(
            request.mechanism, host=session.host, is_encrypted=session.is_encrypted
        )
        session.expects_raw_sasl_tokens = request.__version__ == 0
    except AuthenticationFailed as refusal:
        session.reject_login(refusal)
        error = ErrorCode.unsupported_sasl_mechanism
    return response_to(request, error_code=error, mechanisms=mechanisms)


async def sasl_authenticate(session: Session, request: Any) -> Any:
    """Pass one message of the client to the login that SaslHandshake has begun, and return the server's
    reply.
    """
    attempt = session.login_attempt
    if attempt is None:
        refusal = AuthenticationFailed("SaslHandshake must be sent before SaslAuthenticate")
        session.reject_login(refusal)
        return response_to(request, error_code=ErrorCode.illegal_sasl_state, error_message=str(refusal))

    try:
        server_message = await attempt.step(request.auth_bytes)
        # A mechanism may need several messages. ``login`` is set once the last one has succeeded.
        if attempt.login is not None:
            session.logged_in(attempt.login)
    except AuthenticationFailed as error:
        session.reject_login(error)
        return response_to(request, error_code=ErrorCode.sasl_authentication_failed, error_message=str(error))

    # The client must log in again before its token expires (KIP-368). The lifetime is 0 if there is no token.
    lifetime_ms = session.logins.lifetime_ms(attempt.login)
    return response_to(
        request, auth_bytes=server_message, session_lifetime=datetime.timedelta(milliseconds=lifetime_ms)
    )
