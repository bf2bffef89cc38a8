/* Parser for secret files. Such a file holds the secret of a cluster, or one grant that was derived from it:
 *
 *      quorate1 cluster KEY                       one line, or several while the secret is being replaced
 *      quorate1 KEYID client NAME RIGHTS... KEY   a grant: its identity (identity.h), and the key that belongs to it
 *      refuse NAME, NAME...                       in the cluster's file only: connections with these grants are refused
 *
 * KEY has 64 hexadecimal digits. Empty lines, comments from '#' on, spaces around words, quotes around a NAME and a byte
 * order mark are ignored. tls.h derives keys from the secret; this file does no cryptography. */
#ifndef QUORATE_SECRET_H
#define QUORATE_SECRET_H

#include "base.h"

#ifdef __cplusplus
extern "C" {
#endif

enum {
    SECRET_KEY = 32,
    SECRET_KEYS_MAX = 8,
    SECRET_FILE_MAX = 65536,
    SECRET_REFUSED_MAX = 1024,
    SECRET_NAME_MAX = 64 /* of a grant */
};

typedef struct secret_line {
    uint8_t key[SECRET_KEY];
    const char *identity; /* of a grant, points into `text`; NULL for a key of the cluster */
    uint32_t identity_length;
} secret_line;

typedef struct secret_file {
    uint32_t lines, refused;
    secret_line line[SECRET_KEYS_MAX]; /* all of one kind; connections use the first one, and accept the others too */
    struct {
        uint32_t at, length;
    } refuse[SECRET_REFUSED_MAX];
    uint32_t length;
    char text[SECRET_FILE_MAX + 1]; /* the unchanged content of the file */
} secret_file;

/* Parse file->text, of which file->length bytes are filled in. Returns NULL if it is valid, else a constant string that
 * says what is wrong; `*line` is then the number of the line, or 0 for the whole file. */
const char *secret_parse(secret_file *file, uint32_t *line);

/* Read a file and parse it. Returns as secret_parse does; `*reason` is the errno if the file could not be read, else 0. */
const char *secret_read(secret_file *file, const char *path, uint32_t *line, int *reason);

/* Return whether the file refuses connections with the grant of this name. */
int secret_refuses(const secret_file *file, const void *name, size_t length);

#ifdef __cplusplus
}
#endif
#endif
