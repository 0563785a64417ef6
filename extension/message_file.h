/* Copies the server messages that the node acts on into a file of their own. */
#ifndef PG_REPLICA_MESSAGE_FILE_H
#define PG_REPLICA_MESSAGE_FILE_H

extern void define_message_file_setting(void);
extern void install_message_file(void);

#endif
