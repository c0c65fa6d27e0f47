// Reads the feed with the protocol HTTP Feeds.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	cursor, err := os.ReadFile("cursor")
	if !os.IsNotExist(err) {
		check(err)
	}
	client := http.Client{Timeout: time.Minute}
	for {
		url := os.Getenv("FEED_URL") + "/cloudevents?timeout=15000&lastEventId=" + string(cursor)
		request, err := http.NewRequest("GET", url, nil)
		check(err)
		request.Header.Set("Authorization", "Bearer "+os.Getenv("FEED_TOKEN"))
		response, err := client.Do(request)
		check(err)
		var events []struct{ ID, Subject, Type string }
		var problem struct{ Cursor string }
		body := json.NewDecoder(response.Body)
		if response.StatusCode == http.StatusOK {
			check(body.Decode(&events))
		} else if body.Decode(&problem) == nil && problem.Cursor != "" {
			cursor = []byte(problem.Cursor)
		} else {
			log.Fatal(response.Status)
		}
		response.Body.Close()
		for _, event := range events {
			fmt.Println(event.Subject, event.Type)
			cursor = []byte(event.ID)
		}
		if next := response.Header.Get("Postrider-Cursor"); next != "" {
			cursor = []byte(next)
		}
		check(os.WriteFile("cursor.new", cursor, 0o600))
		check(os.Rename("cursor.new", "cursor"))
	}
}
