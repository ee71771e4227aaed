name: Bug report
description: Something does not work as the manual says. For a vulnerability, follow the security policy instead.
body:
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: What did you do, what did you expect, and what happened instead?
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Versions
      description: The output of `pgraft --version` and `postgres --version`, and the operating system.
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: Status
      description: The output of `pgraft failover status`, or without failover of `pgraft status`.
      render: text
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Log
      description: The log of each server from shortly before the problem. Remove passwords and private data.
      render: text
    validations:
      required: true
