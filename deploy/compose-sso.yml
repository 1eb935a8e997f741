# docker compose -f docker-compose.yml -f deploy/compose-sso.yml up
#
# People log in at the console, http://127.0.0.1:8222, with the OpenID Connect provider that these variables name. The browser
# and the containers must both reach it at MQ9_OAUTH_ISSUER, with https. Set MQ9_TOKEN too, and add the first grants with it.
# This also works with `--profile single`. See docs/reference/console.md#single-sign-on.
x-environment: &environment
  MQ9_OAUTH_ISSUER: ${MQ9_OAUTH_ISSUER:-}
  MQ9_OAUTH_KEYS: ${MQ9_OAUTH_KEYS:-}
  MQ9_OAUTH_AUDIENCE: ${MQ9_OAUTH_AUDIENCE:-mq9}
  MQ9_OAUTH_CLIENT_ID: ${MQ9_OAUTH_CLIENT_ID:-mq9}
  MQ9_OAUTH_CLIENT_SECRET: ${MQ9_OAUTH_CLIENT_SECRET:-}
  MQ9_OAUTH_SCOPES: ${MQ9_OAUTH_SCOPES:-openid profile email}
  MQ9_OAUTH_NAME_CLAIM: ${MQ9_OAUTH_NAME_CLAIM:-sub}
  MQ9_OAUTH_GROUPS_CLAIM: ${MQ9_OAUTH_GROUPS_CLAIM:-groups}

services:
  broker1: { environment: *environment }
  broker2: { environment: *environment }
  broker3: { environment: *environment }
  single: { environment: { <<: *environment, MQ9_ACCESS_FILE: /var/lib/mq9/access } }
