"""Signs tokens as an identity provider does."""

from typing import Any

import jwt


def sign_token(claims: dict[str, Any], key: Any, algorithm: str = "ES256", **headers: str) -> str:
    """Return a JWT with these claims, which is signed with a private key or a shared secret."""
    jwk = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return jwt.encode(claims, jwt.PyJWK(jwk, algorithm), algorithm=algorithm, headers=headers)
