/* The parser of secret.h. */
#include "secret.h"

#include "descriptor.h"

#include <errno.h>
#include <fcntl.h>
#include <strings.h>
#include <unistd.h>

static int is_space(char c) { return c == ' ' || c == '\t'; }

static int hex_value(char digit) {
    if (digit >= '0' && digit <= '9') return digit - '0';
    if (digit >= 'a' && digit <= 'f') return digit - 'a' + 10;
    if (digit >= 'A' && digit <= 'F') return digit - 'A' + 10;
    return -1;
}

static int read_key(const char *text, size_t length, uint8_t key[SECRET_KEY]) {
    if (length != 2 * SECRET_KEY) return -1;
    for (size_t i = 0; i < SECRET_KEY; i++) {
        int high = hex_value(text[2 * i]), low = hex_value(text[2 * i + 1]);
        if (high < 0 || low < 0) return -1;
        key[i] = (uint8_t)(high * 16 + low);
    }
    return 0;
}

static int starts(const char *line, size_t length, const char *word) {
    size_t size = strlen(word);
    return length > size && memcmp(line, word, size) == 0;
}

static int is_alphanumeric(char c) { return (c >= '0' && c <= '9') || ((c | 32) >= 'a' && (c | 32) <= 'z'); }

static int is_in_name(char c) { return is_alphanumeric(c) || c == '.' || c == '_' || c == '-'; }

static int is_separator(char c) { return is_space(c) || c == ',' || c == ';'; }

/* Parse the names after `refuse`. Text that cannot be the name of a grant is an error, because it would revoke nothing. */
static const char *parse_refused(secret_file *file, const char *at, const char *end) {
    static const char invalid[] = "expected `refuse NAME, NAME  # comment`, where each NAME is that of a grant: "
                                  "1 to 64 letters, digits, '.', '_' or '-'";
    uint32_t before = file->refused;
    for (;;) {
        while (at < end && is_separator(*at)) at++;
        if (at == end) return file->refused > before ? NULL : invalid;
        const char *quote = *at == '"' || *at == '\'' ? at++ : NULL;
        const char *name = at;
        while (at < end && is_in_name(*at)) at++;
        uint32_t length = (uint32_t)(at - name);
        if (length == 0 || length > SECRET_NAME_MAX || !is_alphanumeric(*name)) return invalid;
        if (quote && (at == end || *at++ != *quote)) return invalid;
        if (at < end && !is_separator(*at)) return invalid;
        if (file->refused == SECRET_REFUSED_MAX) return "it refuses more than 1,024 grants; replace the secret instead";
        file->refuse[file->refused].at = (uint32_t)(name - file->text);
        file->refuse[file->refused++].length = length;
    }
}

static const char *parse_line(secret_file *file, const char *line, size_t length) {
    if (length > 6 && strncasecmp(line, "refuse", 6) == 0 && (is_space(line[6]) || line[6] == ':'))
        return parse_refused(file, line + 7, line + length);
    if (!starts(line, length, "quorate1 ")) return "it is neither a secret (quorate1 …) nor `refuse NAME`";
    if (file->lines == SECRET_KEYS_MAX) return "there are more than 8 keys; remove old ones";
    secret_line *out = &file->line[file->lines];
    size_t last = length;
    while (last && !is_space(line[last - 1])) last--;
    if (read_key(line + last, length - last, out->key)) return "the key at its end does not have 64 hexadecimal digits";
    while (last && is_space(line[last - 1])) last--;
    int is_cluster = last == strlen("quorate1 cluster") && memcmp(line, "quorate1 cluster", last) == 0;
    out->identity = is_cluster ? NULL : line;
    out->identity_length = is_cluster ? 0 : (uint32_t)last;
    if (file->lines && !out->identity != !file->line[0].identity)
        return "a file has the secret of a cluster or a grant, not both";
    file->lines++;
    return NULL;
}

const char *secret_parse(secret_file *file, uint32_t *line_number) {
    const char *line = file->text, *end = file->text + file->length;
    file->lines = file->refused = 0;
    *line_number = 0;
    if (file->length >= 3 && memcmp(line, "\xEF\xBB\xBF", 3) == 0) line += 3;
    if (file->length >= 2 && (memcmp(file->text, "\xFF\xFE", 2) == 0 || memcmp(file->text, "\xFE\xFF", 2) == 0))
        return "it is encoded as UTF-16; save it as UTF-8";
    while (line < end) {
        const char *stop = line;
        while (stop < end && *stop != '\n' && *stop != '\r') stop++;
        const char *next = stop;
        if (next < end && *next == '\r') next++;
        if (next < end && *next == '\n') next++;
        const char *comment = (const char *)memchr(line, '#', (size_t)(stop - line));
        if (comment) stop = comment;
        ++*line_number;
        while (line < stop && is_space(*line)) line++;
        while (line < stop && is_space(stop[-1])) stop--;
        const char *wrong = line == stop ? NULL : parse_line(file, line, (size_t)(stop - line));
        if (wrong) return wrong;
        line = next;
    }
    *line_number = 0;
    return file->lines ? NULL : "it has no secret; make one with `quorate secret new FILE`";
}

const char *secret_read(secret_file *file, const char *path, uint32_t *line, int *reason) {
    int descriptor = descriptor_above_standard(open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK));
    *line = 0;
    *reason = 0;
    file->length = 0;
    while (descriptor >= 0 && file->length <= SECRET_FILE_MAX) {
        ssize_t count = read(descriptor, file->text + file->length, sizeof file->text - file->length);
        if (count < 0 && errno == EINTR) continue;
        if (count < 0) *reason = errno;
        if (count <= 0) break;
        file->length += (uint32_t)count;
    }
    if (descriptor < 0) *reason = errno;
    else close(descriptor);
    if (*reason) return "it cannot be read";
    if (file->length > SECRET_FILE_MAX) return "it is longer than 64 KiB";
    return secret_parse(file, line);
}

int secret_refuses(const secret_file *file, const void *name, size_t length) {
    for (uint32_t i = 0; i < file->refused; i++)
        if (file->refuse[i].length == length && memcmp(file->text + file->refuse[i].at, name, length) == 0) return 1;
    return 0;
}
