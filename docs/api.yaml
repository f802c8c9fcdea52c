openapi: 3.1.0
info:
  title: mqconsole
  version: "1"
  description: >
    What the console's pages show and do, for programs. Every request needs a token
    (made under "API tokens" in the console), sent as `Authorization: Bearer mqc_...`.
    Cookies don't count. A token may do what its scope says, on the clusters that were
    chosen for it, and never more than its owner may. A virtual host or queue is one
    segment of an address: "/" is written `~2F`, "~" is `~7E`.
servers:
  - url: /api/v1
security:
  - token: []
paths:
  /kinds:
    get:
      summary: The kinds of operations that programs may begin, and what each takes.
      responses:
        "200": {description: "The kinds; params is a JSON Schema.", content: {application/json: {schema: {type: object, properties: {kinds: {type: array, items: {type: object, properties: {kind: {type: string}, title: {type: string}, params: {type: object}}}}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters:
    get:
      summary: The clusters that the token may see.
      responses:
        "200": {description: The clusters., content: {application/json: {schema: {type: object, properties: {clusters: {type: array, items: {$ref: "#/components/schemas/Cluster"}}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: One cluster, with its figures.
      responses:
        "200": {description: The cluster., content: {application/json: {schema: {$ref: "#/components/schemas/Cluster"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/nodes:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: The nodes of a cluster.
      description: >-
        `status` refines `state`: it is `drained` when a drain has finished, and `stopping` or `stopped` for a clean
        shutdown. A statistic is null if it is unknown.
      responses:
        "200": {description: The nodes., content: {application/json: {schema: {type: object, properties: {nodes: {type: array, items: {type: object}}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/queues:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: The queues of a cluster by name, a page at a time.
      parameters:
        - {name: q, in: query, description: "Words that are in the name, whatever their case. One with `*` has to be all of it: `shop.*`.", schema: {type: string}}
        - {name: vhost, in: query, schema: {type: string}}
        - {$ref: "#/components/parameters/limit"}
        - {name: offset, in: query, schema: {type: integer, minimum: 0, default: 0}}
      responses:
        "200": {description: The queues., content: {application/json: {schema: {type: object, properties: {total: {type: integer}, queues: {type: array, items: {type: object}}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/queues/{vhost}/{name}:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {name: vhost, in: path, required: true, schema: {type: string}, example: "~2F"}
      - {name: name, in: path, required: true, schema: {type: string}}
    get:
      summary: One queue.
      responses:
        "200": {description: The queue., content: {application/json: {schema: {type: object}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/operations:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: Operations, newest first.
      parameters:
        - {name: kind, in: query, schema: {type: string}}
        - {name: state, in: query, schema: {$ref: "#/components/schemas/State"}}
        - {name: before, in: query, description: "Only operations with a smaller id: the next page.", schema: {type: integer}}
        - {$ref: "#/components/parameters/limit"}
      responses:
        "200": {description: The operations., content: {application/json: {schema: {type: object, properties: {operations: {type: array, items: {$ref: "#/components/schemas/Operation"}}}}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      summary: Begin an operation, or with dry_run only see what it would do. Needs the scope operate.
      description: >
        What can't be taken back, and what changes who is let in, how long things are kept or how a cluster is
        protected, needs the scope admin, and the owner's password given to /proof shortly before. A request that
        is sent again with the same Idempotency-Key begins nothing: it gets the operation of the first one.
        Reusing a key for another operation type or cluster returns 422. A dry run needs the same permissions as the
        operation.
      parameters:
        - {name: Idempotency-Key, in: header, schema: {type: string, maxLength: 64}}
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/Begin"}}}}
      responses:
        "200": {description: "What would happen (dry_run), or the operation that this key began before.", content: {application/json: {schema: {type: object, properties: {plan: {$ref: "#/components/schemas/Plan"}}}}}}
        "201": {description: "It is begun; short ones are over already.", content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/operations/{pk}:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    get:
      summary: How an operation goes.
      responses:
        "200": {description: The operation., content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/operations/{pk}/control:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    post:
      summary: Pause, resume, cancel or limit a long operation. Needs the scope operate.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [act]
              properties:
                act: {enum: [pause, resume, cancel, limit]}
                rate: {type: integer, minimum: 0, description: "Units a second, with limit; 0 is no limit."}
      responses:
        "200": {description: The operation., content: {application/json: {schema: {$ref: "#/components/schemas/Operation"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/alerts:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: Alerts, newest first.
      parameters:
        - {name: state, in: query, description: "current: those that are not over; any: all.", schema: {enum: [current, any, pending, firing, acknowledged, resolved], default: current}}
        - {name: severity, in: query, schema: {$ref: "#/components/schemas/Severity"}}
        - {name: rule, in: query, description: A rule's slug., schema: {type: string}}
        - {name: before, in: query, description: "Only alerts with a smaller id: the next page.", schema: {type: integer, minimum: 0}}
        - {$ref: "#/components/parameters/limit"}
      responses:
        "200": {description: The alerts., content: {application/json: {schema: {type: object, properties: {alerts: {type: array, items: {$ref: "#/components/schemas/Alert"}}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/alerts/{pk}:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    get:
      summary: One alert, with its course.
      responses:
        "200": {description: The alert and its changes., content: {application/json: {schema: {$ref: "#/components/schemas/Alert"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/alerts/{pk}/acknowledge:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    post:
      summary: The token's owner takes the alert on. Needs the scope operate.
      requestBody:
        required: true
        content: {application/json: {schema: {type: object, properties: {note: {type: string, maxLength: 300}}}}}
      responses:
        "200": {description: The alert., content: {application/json: {schema: {$ref: "#/components/schemas/Alert"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/alerts/{pk}/give-back:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    post:
      summary: The alert is nobody's again, and fires as before. Needs the scope operate.
      responses:
        "200": {description: The alert., content: {application/json: {schema: {$ref: "#/components/schemas/Alert"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/silences:
    parameters: [{$ref: "#/components/parameters/cluster"}]
    get:
      summary: Silences that are not over, of this cluster and of all clusters.
      responses:
        "200": {description: The silences., content: {application/json: {schema: {type: object, properties: {silences: {type: array, items: {$ref: "#/components/schemas/Silence"}}}}}}}
        default: {$ref: "#/components/responses/Error"}
    post:
      summary: Not a word about what matches, until it ends. Needs the scope operate.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [reason, ends]
              properties:
                reason: {type: string, minLength: 1, maxLength: 300}
                ends: {type: string, format: date-time, description: Within the next 90 days.}
                rule: {type: string, description: "A rule's slug; without, any rule."}
                subject_kind: {$ref: "#/components/schemas/SubjectKind"}
                subject: {type: string, maxLength: 600, default: "*", description: "A pattern: * and ? as in a shell."}
                labels: {type: object, maxProperties: 10, additionalProperties: {type: string, maxLength: 100}, description: Those that an alert must have.}
      responses:
        "201": {description: The silence., content: {application/json: {schema: {$ref: "#/components/schemas/Silence"}}}}
        default: {$ref: "#/components/responses/Error"}
  /clusters/{cluster}/silences/{pk}/end:
    parameters:
      - {$ref: "#/components/parameters/cluster"}
      - {$ref: "#/components/parameters/pk"}
    post:
      summary: End a silence of this cluster before its time. Needs the scope operate.
      responses:
        "200": {description: It is over., content: {application/json: {schema: {type: object, properties: {ended: {const: true}}}}}}
        default: {$ref: "#/components/responses/Error"}
  /proof:
    post:
      summary: The owner's password, for a token of the scope admin. Counts for five minutes (MQ_PROOF_SECONDS).
      requestBody:
        required: true
        content: {application/json: {schema: {type: object, required: [password], properties: {password: {type: string, maxLength: 4096}}}}}
      responses:
        "200": {description: It is the password., content: {application/json: {schema: {type: object, properties: {proven: {const: true}}}}}}
        default: {$ref: "#/components/responses/Error"}
components:
  securitySchemes:
    token: {type: http, scheme: bearer}
  parameters:
    cluster: {name: cluster, in: path, required: true, schema: {type: string}, example: local}
    pk: {name: pk, in: path, required: true, schema: {type: integer, minimum: 0}}
    limit: {name: limit, in: query, schema: {type: integer, minimum: 0, maximum: 1000, default: 100}}
  responses:
    Error:
      description: >
        What is wrong: 400, 413, 415, 422 the request; 401 the token; 403 what it may do; 404 no such thing;
        405 the method; 409 the state of things; 429 too many requests; 503 the cluster does not answer.
      content:
        application/json:
          schema:
            type: object
            properties:
              error:
                type: object
                properties:
                  code: {type: string}
                  message: {type: string}
  schemas:
    Cluster:
      type: object
      properties: {slug: {type: string}, name: {type: string}, kind: {type: string}}
    Severity: {enum: [info, warning, critical]}
    SubjectKind: {enum: [cluster, node, queue, console]}
    Alert:
      type: object
      properties:
        id: {type: integer}
        rule: {type: string}
        severity: {$ref: "#/components/schemas/Severity"}
        state: {enum: [pending, firing, acknowledged, resolved]}
        subject_kind: {$ref: "#/components/schemas/SubjectKind"}
        subject: {type: string, description: "A node's or queue's name; empty for the cluster itself."}
        text: {type: string}
        value: {type: [number, "null"], description: "The current value, or null if it is unknown."}
        fired_value: {type: [number, "null"], description: The value when the alert fired.}
        labels: {type: object}
        cause: {type: [integer, "null"], description: The alert that explains this one.}
        silenced: {type: boolean}
        flapping: {type: boolean}
        since: {type: string, format: date-time, description: "When the problem started; for a rate rule, before `began`."}
        began: {type: string, format: date-time}
        fired: {type: [string, "null"], format: date-time}
        acknowledged: {type: [string, "null"], format: date-time}
        acknowledged_by: {type: [string, "null"]}
        note: {type: string}
        resolved: {type: [string, "null"], format: date-time}
        changes: {type: array, description: "Of one alert alone: state, text, at, who.", items: {type: object}}
    Silence:
      type: object
      properties:
        id: {type: integer}
        everywhere: {type: boolean, description: On all clusters.}
        rule: {type: [string, "null"]}
        subject_kind: {type: string}
        subject: {type: string}
        labels: {type: object}
        reason: {type: string}
        starts: {type: string, format: date-time}
        ends: {type: string, format: date-time}
        who: {type: [string, "null"]}
    State: {enum: [planned, confirmed, running, paused, done, partial, failed, cancelled]}
    Plan:
      type: object
      properties:
        lines: {type: array, items: {type: string}}
        warnings: {type: array, items: {type: string}}
        risks: {type: array, description: "The plan is refused unless the parameter accept_risks lists the type of each risk.", items: {type: object, properties: {type: {enum: [loss, reordering, alteration, duplication]}, text: {type: string}}}}
        refusal: {type: string, description: "Why it can't be done; empty if it can."}
    Begin:
      type: object
      required: [kind]
      properties:
        kind: {type: string, description: One of those that /kinds tells.}
        params: {type: object, description: As the schema of the kind has it.}
        reason: {type: string, maxLength: 300}
        rate: {type: integer, minimum: 1, maximum: 1000000, description: Units a second at most.}
        dry_run: {type: boolean, default: false}
    Operation:
      type: object
      properties:
        id: {type: integer}
        kind: {type: string}
        target: {type: string}
        state: {$ref: "#/components/schemas/State"}
        progress: {type: integer, minimum: 0, maximum: 100}
        step: {type: string}
        plan: {$ref: "#/components/schemas/Plan"}
        result: {type: object, description: "If the verification failed, `problems` lists every discrepancy."}
        error: {type: string}
        reason: {type: string}
        who: {type: [string, "null"]}
        created: {type: string, format: date-time}
        started: {type: [string, "null"], format: date-time}
        finished: {type: [string, "null"], format: date-time}
