-- Which role was granted which part.

CREATE TABLE {schema}.role_grant (
    role text NOT NULL,
    part text NOT NULL CHECK (part IN ('writer', 'reader', 'relay', 'documents', 'inbox')),
    -- Whether others had let the role into the schema before: then it stays in.
    let_in boolean NOT NULL,
    PRIMARY KEY (role, part)
);

-- Our own routines, each as regprocedure shows it with its schema. Others may keep routines in the
-- same schema, of the same names even: those are none of our business.
CREATE TABLE {schema}.routine (
    signature text NOT NULL PRIMARY KEY COLLATE "C"
);
